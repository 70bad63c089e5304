// starts processes
import { execFileSync } from 'node:child_process'
import t from 'tap'

// The hosts run in a process of their own, because tap has timers too.
const program = `
  import { createHook } from 'node:async_hooks'
  import { pair } from ${JSON.stringify(import.meta.resolve('./fixtures.ts'))}
  const timers = []
  createHook({ init: (id, type, trigger, resource) => void (type === 'Timeout' && timers.push(resource)) }).enable()
  const hosts = await pair({ teardown() {} })
  await Promise.all(hosts.map(host => host.stop()))
  setImmediate(() => console.log(JSON.stringify(timers.filter(timer => timer.hasRef() && !timer._destroyed).map(timer => timer._idleTimeout))))
`
// The queues of libp2p report that they are empty with a timer of this delay.
const NEXT_TURN_MS = 1

t.test('hosts that have stopped leave no timer that keeps the process alive', async t => {
  const delays: number[] = JSON.parse(execFileSync(process.execPath, ['--input-type=module', '--eval', program], { encoding: 'utf8' }))
  t.same(
    delays.filter(delay => delay > NEXT_TURN_MS),
    []
  )
})
