// starts processes
// test/hadoop/pack.test.ts writes and runs a whole archive.
import { execFileSync } from 'node:child_process'
import { mkdirSync, readFileSync, realpathSync, statSync, symlinkSync, writeFileSync } from 'node:fs'
import { join, relative } from 'node:path'
import { buffer } from 'node:stream/consumers'
import t from 'tap'
import { isForeign, newestVersion } from '../../cli/pack/binaries.ts'
import { productionPackages } from '../../cli/pack/packages.ts'
import { tar } from '../../cli/pack/tar.ts'
import { TestWorld } from './world.ts'

t.test('the system tar unpacks long names, modes, and sizes around a block', async t => {
  const folder = t.testdir()
  const files = [0, 511, 512, 513].map((size, i) => ({
    path: `${'é/'.repeat(30 * i)}file`,
    content: Buffer.alloc(size, i + 1),
    executable: i === 1
  }))
  const listed = async function* () {
    yield* files
  }
  execFileSync('tar', ['-xf', '-', '-C', folder], { input: await buffer(tar(listed())) })
  for (const { path, content, executable } of files) {
    t.same(readFileSync(join(folder, path)), content)
    t.equal((statSync(join(folder, path)).mode & 0o100) !== 0, executable)
  }
})

t.test('a file that cannot be read ends the archive with its error', async t => {
  const failing = async function* () {
    yield { path: 'first', content: Buffer.alloc(2 ** 20) }
    throw new Error('unreadable')
  }
  await t.rejects(buffer(tar(failing())), /unreadable/)
})

t.test('the packages of an installed gradmesh are found above it and behind links, and each gets the versions that it had', async t => {
  const project = realpathSync(t.testdir())
  const install = (path: string, manifest: object = {}) => {
    mkdirSync(join(project, path), { recursive: true })
    writeFileSync(join(project, path, 'package.json'), JSON.stringify(manifest))
  }
  install('node_modules/gradmesh', {
    dependencies: { hoisted: '1', linked: '1', shared: '2' },
    optionalDependencies: { absent: '1' },
    devDependencies: { tool: '1' }
  })
  install('node_modules/gradmesh/node_modules/shared')
  install('node_modules/hoisted', { dependencies: { shared: '1', linked: '1' }, peerDependencies: { '@scope/peer': '1' } })
  for (const name of ['shared', 'tool', '@scope/peer']) install(`node_modules/${name}`)
  install('store/node_modules/linked', { dependencies: { sibling: '1' } })
  install('store/node_modules/sibling', { dependencies: { linked: '1' } })
  symlinkSync(join(project, 'store/node_modules/linked'), join(project, 'node_modules/linked'))

  const placed = productionPackages(join(project, 'node_modules/gradmesh'))
  t.strictSame(Object.fromEntries([...placed].map(([path, source]) => [path, relative(project, source)])), {
    'node_modules/hoisted': 'node_modules/hoisted',
    'node_modules/linked': 'store/node_modules/linked',
    'node_modules/shared': 'node_modules/gradmesh/node_modules/shared',
    'node_modules/hoisted/node_modules/shared': 'node_modules/shared',
    'node_modules/@scope/peer': 'node_modules/@scope/peer',
    'node_modules/sibling': 'store/node_modules/sibling'
  })
  install('node_modules/tool', { dependencies: { missing: '1' } })
  t.throws(() => productionPackages(join(project, 'node_modules/tool')), /the package missing, which .* needs, is not installed/)
})

t.test('binaries for other systems are recognized, and symbol versions are compared as numbers', async t => {
  const elf = Buffer.concat([Buffer.from('\x7fELF', 'latin1'), Buffer.alloc(60)])
  elf.writeUInt16LE(process.arch === 'x64' ? 62 : 183, 18)
  t.notOk(isForeign('a.node', elf))
  t.ok(isForeign('a.node', Buffer.from(elf).fill(40, 18, 19)))
  t.ok(isForeign('a.node', Buffer.from('MZ')))
  t.notOk(isForeign('a.js', Buffer.from('MZ')))
  const strings = Buffer.from('\0GLIBC_2.4\0GLIBC_2.28\0GLIBC_PRIVATE\0GLIBC_2.2.5\0GLIBCXX_3.4.21\0')
  t.equal(newestVersion(strings, 'GLIBC_', undefined), '2.28')
  t.equal(newestVersion(strings, 'GLIBC_', '2.34'), '2.34')
})

t.test('a name that YARN would not unpack, and a folder that does not exist, are bad input', async t => {
  for (const [out, message] of [
    ['gradmesh.zip', /must end in .tar.gz or .tgz/],
    ['missing/gradmesh.tgz', /cannot write .*missing\/gradmesh.tgz/]
  ] as const) {
    const world = new TestWorld()
    t.teardown(() => world.close())
    t.equal(await world.mesh('pack', '--out', out), 2)
    t.match(world.stderr.text, message)
  }
})
