import t, { type Test } from 'tap'
import { Activations, type ActivationsInit } from '../../actors/activation/activations.ts'
import { type Kind, kindOf } from '../../actors/activation/index.ts'
import { type Address, address, parseAddress } from '../../actors/address.ts'
import { LeaseTable } from '../../actors/placement/index.ts'
import { silentLogger, systemClock } from '../../common/index.ts'
import { until } from './meshes.ts'

/** Creates activations without a mesh. */
function activationsOf(t: Test, init: Partial<ActivationsInit>): Activations {
  const activations = new Activations({
    self: 'a',
    bootId: 'x',
    clock: systemClock,
    actorLogger: (_, logger) => logger,
    logger: silentLogger,
    leases: new LeaseTable({ devices: () => [], onChange: () => {} }),
    callable: undefined as never,
    maxActive: undefined,
    kind: () => undefined,
    durable: () => undefined as never,
    recall: () => undefined,
    monitor: () => {},
    wake: () => {},
    crashed: () => {},
    ...init
  })
  t.teardown(() => activations.close())
  return activations
}

t.test('a soft actor that was refused for lack of capacity is looked up on other nodes once capacity is free', async t => {
  const recalled: [string, boolean][] = []
  const recall = ({ key }: Address, refused: boolean) => void recalled.push([key, refused])
  const activations = activationsOf(t, { maxActive: 1, recall: recall as () => undefined })
  const kind = kindOf({ calls: {} }, false)
  const activate = (key: string, choice = 0) => activations.activate(address('a', key), kind, choice, false)
  activate('first')
  t.throws(() => activate('second'), { message: /reached its limit of active actors/ })
  for (const [before, key] of [
    ['first', 'second'],
    ['second', 'third'],
    ['third', 'second']
  ] as const) {
    await activations.end(`a/${before}`)
    activate(key)
  }
  await activations.end('a/second')
  activate('fourth', 1)
  t.same(recalled, [
    ['first', false],
    ['second', true],
    ['third', false],
    ['second', false],
    ['fourth', true]
  ])
})

t.test('a pinned loop that crashed and lost its place restarts once capacity is free', async t => {
  let crash = () => {}
  let restart: (() => void) | undefined
  let lives = 0
  const run = async () => {
    const { promise, reject } = Promise.withResolvers<void>()
    crash = () => reject(new Error('out of order'))
    lives++
    await promise
  }
  const loop = kindOf({ calls: {}, run }, false)
  const activations = activationsOf(t, {
    maxActive: 1,
    kind: () => loop,
    clock: {
      now: () => 0,
      setTimer(_, callback) {
        restart ??= callback
        return () => {}
      }
    }
  })
  activations.activate(address('a', 'loop'), loop, 0, true)
  await until('it to begin', () => lives === 1)
  crash()
  await until('its end', () => restart !== undefined)
  activations.activate(address('a', 'other'), kindOf({ calls: {} }, false), 0, true)
  restart!()
  t.equal(activations.get('a/loop'), undefined)
  await activations.end('a/other')
  await until('its next life', () => lives === 2)
  t.ok(activations.get('a/loop')?.pinned)
  crash()
})

t.test('a crash is forgotten after the window of the policy that applied at the time', async t => {
  const timers = new Map<() => void, number>()
  const errors: string[] = []
  let lives = 0
  let broken = true
  const looping = (intensity: number): Kind =>
    kindOf(
      {
        calls: {},
        restart: { intensity, window: 1000, backoff: 10 },
        run: async ({ signal }) => {
          lives++
          if (broken) throw new Error('out of order')
          await new Promise(resolve => signal.addEventListener('abort', resolve))
        }
      },
      false
    )
  let kind = looping(5)
  const activations = activationsOf(t, {
    clock: {
      now: () => 0,
      setTimer(delay, callback) {
        timers.set(callback, delay)
        return () => void timers.delete(callback)
      }
    },
    logger: { ...silentLogger, error: text => errors.push(text) },
    // Placement is consulted again, because another node may own the actor by now.
    wake: name => void activations.activate(parseAddress(name), kind, 0, false)
  })
  const fire = (delay: number) => {
    t.same([...timers.values()], [delay], 'one timer an actor')
    const [callback] = timers.keys()
    timers.clear()
    callback!()
  }
  activations.activate(address('a', 'x'), kind, 0, false)
  await until('the crash', () => timers.size === 1)
  broken = false
  fire(10)
  await until('another life', () => lives === 2)
  fire(1000)
  await activations.end('a/x')
  broken = true
  kind = looping(0)
  activations.activate(address('a', 'x'), kind, 0, false)
  await until('the end of one that may not be started again', () => errors.length === 1)
})
