import { spawnSync } from 'node:child_process'
import { chmodSync, chownSync, existsSync, readdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t, { type Test } from 'tap'

const LOADER = fileURLToPath(new URL('../../../actors/program/load.cjs', import.meta.url))

/**
 * V8 compares only the length of a script with that of its compiled code. So if the text changes and the hash does not, the old word
 * shows that the saved code has run. The word is inside a function, which V8 compiles only when it is called.
 */
function bundleIn(t: Test) {
  const home = t.testdir()
  const [path, folder] = [join(home, 'words.bundle.js'), join(home, '.cache/gradmesh/compiled')]
  const run = (word: string, hash = 'first', variables = {}) => {
    writeFileSync(path, `(function (module) { module.exports = function word() { return '${word}' } })`)
    const program = `console.log(require(${JSON.stringify(LOADER)}).load(${JSON.stringify(path)}, '${hash}')())`
    const { stdout, stderr } = spawnSync(process.execPath, ['-e', program], { env: { HOME: home, ...variables }, encoding: 'utf8' })
    return (stdout + stderr).trim()
  }
  return { run, folder, saved: () => join(folder, readdirSync(folder)[0]!) }
}

t.test('a bundle runs the functions that an earlier run has compiled, until its hash changes', async t => {
  const { run, folder, saved } = bundleIn(t)
  t.equal(run('old'), 'old')
  t.same([statSync(folder).mode & 0o777, statSync(saved()).mode & 0o777], [0o700, 0o600])
  t.equal(run('new'), 'old')
  t.equal(run('new', 'first', { NODE_DISABLE_COMPILE_CACHE: '1' }), 'new')
  t.equal(run('new', 'second'), 'new')
})

t.test('damaged code is replaced', async t => {
  const { run, saved } = bundleIn(t)
  run('old')
  const bytes = readFileSync(saved())
  bytes.write('odd', bytes.indexOf('old', 8))
  for (const damaged of [bytes, bytes.subarray(0, 100), '']) {
    writeFileSync(saved(), damaged)
    t.equal(run('new'), 'new')
  }
  t.equal(run('end'), 'new')
})

t.test('code that another user could have written is not run', async t => {
  const changes: Record<string, (bundle: ReturnType<typeof bundleIn>) => void> = {
    'a writable file': ({ saved }) => chmodSync(saved(), 0o666),
    'a writable folder': ({ folder }) => chmodSync(folder, 0o777),
    'a writable parent': ({ folder }) => chmodSync(join(folder, '..'), 0o770),
    ...(process.getuid?.() === 0 && {
      "another user's file": ({ saved }) => chownSync(saved(), 65534, 65534),
      "another user's folder": ({ folder }) => chownSync(folder, 65534, 65534)
    })
  }
  for (const [name, change] of Object.entries(changes)) {
    await t.test(name, async t => {
      const bundle = bundleIn(t)
      bundle.run('old')
      change(bundle)
      t.equal(bundle.run('new'), 'new')
    })
  }
})

t.test('a bundle runs without a place for its code', async t => {
  const { run, folder } = bundleIn(t)
  t.equal(run('old', 'first', { HOME: '/dev/null' }), 'old')
  t.notOk(existsSync(folder))
})
