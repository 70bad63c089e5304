import { spawnSync } from 'node:child_process'
import t from 'tap'
import { childArgs } from '../../../system/ipc/index.ts'

t.test("child processes inherit all options except those that select this process's entry point", async t => {
  const inherited = (options: string[]) => childArgs(options).filter(option => !option.startsWith('--min-semi-space-size'))
  t.same(inherited(['--max-old-space-size=100', '--experimental-strip-types']), ['--max-old-space-size=100', '--experimental-strip-types'])
  t.same(inherited(['--inspect=127.0.0.1:0', '--no-warnings']), ['--no-warnings'])
  t.same(inherited(['--input-type', 'module', '--no-warnings', '-e', 'f()']), ['--no-warnings'])
  t.same(inherited(['--input-type=module', '--eval', 'f()']), [])
})

t.test('a size of the young generation that the user has chosen is left alone', async t => {
  t.same(childArgs(['--max-semi-space-size=4']), ['--max-semi-space-size=4'])
  t.same(childArgs(childArgs([])), childArgs([]), 'a grandchild gets no option twice')
})

t.test('a program on the command line can train', async t => {
  const program = `
    import { tryProvider } from ${JSON.stringify(new URL('../../../training/engines/probe.ts', import.meta.url).href)}
    console.log(await tryProvider('cpu'))`
  const { stdout, stderr } = spawnSync(process.execPath, ['--input-type=module', '--eval', program], { encoding: 'utf8' })
  t.equal(stdout, 'undefined\n', stderr)
})
