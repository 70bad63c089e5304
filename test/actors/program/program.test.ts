import { spawnSync } from 'node:child_process'
import { globSync } from 'node:fs'
import { copyFile, mkdir, mkdtemp, readFile, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { fileURLToPath, pathToFileURL } from 'node:url'
import t from 'tap'
import { startOf } from '../../../actors/index.ts'
import { programFolder, sourceFolders } from '../../../actors/program/program.mjs'

const root = fileURLToPath(new URL('../../../', import.meta.url))

t.test('every process that this package starts runs from a bundle', async t => {
  // This builds any missing bundles.
  spawnSync(process.execPath, [join(root, 'cli', 'bundle.mjs')], { stdio: 'inherit' })
  const started: URL[] = []
  for (const path of globSync('{actors,jobs,training,inference,node,cli,experiments}/**/*.ts', { cwd: root })) {
    const text = await readFile(join(root, path), 'utf8')
    for (const [, name] of text.matchAll(/(?:startOf\(|process: )(?:moduleUrl\(import\.meta\.url, '|new URL\(`)([\w./-]+)/g)) {
      started.push(new URL(`${name}.ts`, pathToFileURL(join(root, path))))
    }
  }
  t.equal(started.length, 16, `${started.map(url => url.pathname.slice(root.length))}`)
  for (const url of started) t.equal(dirname(fileURLToPath(startOf(url))), programFolder(), url.pathname.slice(root.length))
  const other = new URL('no-such-module.ts', import.meta.url)
  t.equal(startOf(other), other, 'any other module is started itself')
})

t.test('bundles are valid only for the exact files and packages that they were built from', async t => {
  const folder = await mkdtemp(join(tmpdir(), 'gradmesh-program-'))
  t.teardown(() => rm(folder, { recursive: true }))
  const put = async (path: string, text: string) => {
    await mkdir(dirname(join(folder, path)), { recursive: true })
    await writeFile(join(folder, path), text)
  }
  for (const name of sourceFolders) await put(`${name}/index.ts`, name)
  await mkdir(join(folder, 'actors', 'program'), { recursive: true })
  const module = join(folder, 'actors', 'program', 'program.mjs')
  for (const name of ['program.mjs', 'user-cache.cjs']) await copyFile(join(root, 'actors/program', name), join(dirname(module), name))
  let load = 0
  const seen = async (): Promise<string | null> => (await import(`${pathToFileURL(module)}?${load++}`)).programFolder()

  t.equal(await seen(), null, 'nothing says which packages there are')
  await put('node_modules/.package-lock.json', '{}')
  const first = await seen()
  t.equal(await seen(), first)
  await put('mesh/index.ts', 'another mesh')
  const second = await seen()
  t.not(second, first, 'a module changed')
  await utimes(join(folder, 'node_modules', '.package-lock.json'), 1, 1)
  t.not(await seen(), second, 'packages were installed')
})

t.test('a bundle leaves no import of a package or of a URL to require()', async t => {
  const text = await readFile(join(programFolder()!, 'cli-main.bundle.js'), 'utf8')
  const required = [...text.replaceAll('\n', '').matchAll(/Promise\.resolve\(\)\.then\(\(\)=>__toESM\(require\(([^)]*)\)/g)]
  // The proxy agent asks for the CommonJS package `kerberos` only if a proxy demands that.
  t.same(
    required.map(([, name]) => name).filter(name => name !== '"kerberos"' && !name!.startsWith('"node:')),
    []
  )
})
