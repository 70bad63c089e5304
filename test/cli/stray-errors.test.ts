// starts processes
import { spawnSync } from 'node:child_process'
import t from 'tap'

function run(fault: string) {
  const program = `
    const { surviveStrayErrors } = await import('${new URL('../../cli/stray-errors.ts', import.meta.url)}')
    surviveStrayErrors(process, { error: console.log })
    setTimeout(() => { ${fault} })
    setTimeout(() => setTimeout(() => console.log('alive')))`
  return spawnSync(process.execPath, ['--input-type=module', '-e', program], { encoding: 'utf8' })
}

t.test('a node logs a rejection that nothing awaits, or the error of a closed stream, and continues', async t => {
  for (const fault of ['Promise.reject(new Error("closed"))', 'throw Object.assign(new Error("closed"), { name: "StreamStateError" })']) {
    t.match(run(fault), { status: 0, stdout: /^an error was not handled, but the node continues.*closed.*\nalive\n$/ })
  }
})

t.test('any other exception, and a broken invariant, ends it', async t => {
  for (const fault of ['throw new TypeError("a bug")', 'Promise.reject(new Error("internal error: a bug"))']) {
    const { status, stdout, stderr } = run(fault)
    t.same([status, stdout], [1, ''])
    t.match(stderr, 'a bug')
  }
})
