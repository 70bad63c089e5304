import { spawnSync } from 'node:child_process'
import t from 'tap'
import { childArgs } from '../../ipc/index.ts'

t.test("child processes inherit all options except those that select this process's entry point", async t => {
  t.equal(childArgs(['--max-old-space-size=100', '--experimental-strip-types']), undefined)
  t.same(childArgs(['--inspect=127.0.0.1:0', '--no-warnings']), ['--no-warnings'])
  t.same(childArgs(['--input-type', 'module', '--no-warnings', '-e', 'f()']), ['--no-warnings'])
  t.same(childArgs(['--input-type=module', '--eval', 'f()']), [])
})

t.test('a program on the command line can train', async t => {
  const program = `
    import { tryProvider } from ${JSON.stringify(new URL('../../actors/training/engines/probe.ts', import.meta.url).href)}
    console.log(await tryProvider('cpu'))`
  const { stdout, stderr } = spawnSync(process.execPath, ['--input-type=module', '--eval', program], { encoding: 'utf8' })
  t.equal(stdout, 'undefined\n', stderr)
})
