// Runs the archive of `mesh pack` as a YARN container would: read-only, as another user, and with no HOME and no programs on the PATH.
import { execFile } from 'node:child_process'
import { chmodSync, globSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { root } from '../../scripts/steps.ts'
import { jsonLines } from '../processes/cluster.ts'

const run = promisify(execFile)
const NOBODY = 65_534

t.setTimeout(600_000)
t.test('the archive has all that gradmesh needs, and nothing for other systems or for development', async t => {
  const folder = mkdtempSync(join(tmpdir(), 'gm-pack-'))
  const [unpacked, cwd] = [join(folder, 'file cache'), join(folder, 'container')]
  t.teardown(async () => {
    await run('chmod', ['-R', 'u+w', folder])
    rmSync(folder, { recursive: true })
  })
  const [record] = jsonLines((await run(process.execPath, [join(root, 'cli/launcher.mjs'), 'pack', '--json'], { cwd: folder })).stdout)
  t.match(record, { type: 'pack', out: join(folder, 'gradmesh.tar.gz'), node: process.versions.node, glibc: /^2\.\d\d$/ })
  t.same(readFileSync(record.application), readFileSync(join(root, 'deploy/spark/gradmesh_spark.py')))
  for (const path of [unpacked, cwd]) mkdirSync(path)
  const files = (await run('tar', ['-xvzf', record.out, '-C', unpacked])).stdout.trim().split('\n')
  t.equal(files.length, record.files)
  const unwanted = /^node_modules\/(typescript|tap|node|@biomejs)\/|(darwin|win32|musl).*\.node$|\.d\.ts$|^(test|docs)\//
  t.same(
    files.filter(path => unwanted.test(path)),
    []
  )

  await run('chmod', ['-R', 'a-w', unpacked])
  chmodSync(folder, 0o755)
  chmodSync(cwd, 0o777)
  symlinkSync(unpacked, join(cwd, 'gradmesh'))
  const options = { cwd, env: { PATH: cwd, TMPDIR: cwd }, ...(process.getuid?.() === 0 && { uid: NOBODY, gid: NOBODY }) }
  const mesh = async (...args: string[]) => (await run('gradmesh/bin/mesh', args, options)).stdout
  const trained = await mesh('train', '--model', 'lenet', '--data', 'digits?train=64&test=32', '--trainers', '1', '--out', 'run', '--json')
  t.match(jsonLines(trained).at(-1), { type: 'result', state: 'done' })
  t.equal(globSync('run/model.onnx', { cwd }).length, 1)

  const { dependencies, optionalDependencies } = JSON.parse(readFileSync(join(root, 'package.json'), 'utf8'))
  const loadsTelemetry = (name: string) => name.startsWith('onnxruntime')
  const names = Object.keys({ ...dependencies, ...optionalDependencies }).filter(name => !loadsTelemetry(name))
  const script = `
    for (const name of ${JSON.stringify(names)}) await import(name)
    const { programFolder } = await import('./actors/program/program.mjs')
    const { needsBuilding } = await import('./native/artifact.mjs')
    console.log(programFolder(), needsBuilding('core'))`
  const { stdout } = await run(join(unpacked, 'bin/node'), ['--input-type=module', '-e', script], { ...options, cwd: unpacked })
  t.equal(stdout, `${join(unpacked, 'build/packed')} false\n`, 'every package loads, and the bundles and the addon are found')
})
