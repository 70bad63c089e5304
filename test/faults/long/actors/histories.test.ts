// starts processes
// Runs generated histories on a test mesh and on deployed actors of three real nodes. MODEL_RUNS sets their number.
import { hash } from 'node:crypto'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import { fileURLToPath } from 'node:url'
import * as fc from 'fast-check'
import t from 'tap'
import { testMesh } from '../../../../actors/testing/index.ts'
import { encodeValue } from '../../../../actors/values.ts'
import { actor, join, type RunningNode, type StoredState } from '../../../../index.ts'
import { until } from '../../../actors/meshes.ts'
import { extendedDefinitionOf, LIMITS } from '../../../actors/semantics/extremes.ts'
import { show } from '../../../actors/semantics/model.ts'
import { histories, programs, specified, without } from '../../../actors/semantics/programs.ts'
import type { Program, Step } from '../../../actors/semantics/subject.ts'
import { testSeed } from '../../../seed.ts'

const seed = testSeed()
const runs = Number(process.env['MODEL_RUNS'] ?? 48)
t.comment(`seed ${seed}`)
t.setTimeout(120_000 + runs * 10_000)

const MODULE = fileURLToPath(new URL('../../../actors/semantics/extremes.ts', import.meta.url))
const FAILURES = ['throw', 'invalid', 'unserializable']
const APPROACHES = Object.keys(LIMITS).flatMap(limit => [false, true].map(isOver => ({ limit, isOver })))

/** What the two kinds of mesh have in common. */
interface Side {
  call(key: string, method: string, argument?: unknown): Promise<unknown>
  kill(key: string): Promise<unknown>
  getState(key: string): Promise<StoredState>
  fireTimers(): Promise<void>
}

const events = histories('late', 'late', 'timer', 'limit', 'passivate', 'kill')
const cases = fc
  .sample(fc.record({ program: programs, identity: fc.constantFrom('soft', 'fenced'), before: events, after: events }), {
    seed,
    numRuns: runs
  })
  .map((sample, i) => ({ ...sample, name: `subject-${i}` }))
type Case = (typeof cases)[number]

/** A real clock cannot be held, so only the event `timer` lets one fire. */
function withDistantTimers(steps: Step[]): Step[] {
  return steps.map(step => ({ ...step, place: step.place + (step.kind === 'schedule' ? 1e6 : 0), steps: withDistantTimers(step.steps) }))
}

async function outcomeOf(answer: Promise<unknown>): Promise<string> {
  // How far `show` gets into a very deep value depends on the room on the stack, so a long value is compared by its bytes.
  const describe = (value: unknown, text = show(value)) =>
    text.length > 1000 ? `${text.slice(0, 1000)}… ${hash('sha1', encodeValue(value, 'value', Infinity))}` : text
  return await answer.then(
    value => describe(value),
    ({ name, message, retryable, cause }) => show({ name, message, retryable, cause: cause && [cause.name, cause.message] })
  )
}

async function perform(side: Side, program: Program, { event, key, steps: drawn, ms }: Case['before'][number]): Promise<unknown> {
  const steps = withDistantTimers(specified(program, drawn))
  if (event === 'call') return await side.call(key, 'perform', steps)
  if (event === 'limit') return await side.call(key, 'approach', APPROACHES[ms % APPROACHES.length])
  if (event === 'passivate') return await side.call(key, 'rest')
  if (event === 'kill') return void (await side.kill(key))
  if (event === 'timer') {
    await side.call(key, 'performByTimer', without(FAILURES, steps))
    await side.fireTimers()
    return await until('the timer', async () => (await side.getState(key)).timers.every(({ name }) => name !== 'at once'))
  }
  // Whether a turn or the passivation is the first to see an invalid change would be a race.
  const passivates = ms % 2 === 0
  await side.call(key, 'performLater', { steps: without(['await', 'call', ...(passivates ? FAILURES : ['throw'])], steps), passivates })
  return await until('the late steps', async () => !(await side.call(key, 'isWaiting')))
}

/** Returns a line for the outcome of each event, and for what is stored in the end. */
async function transcript(side: Side, program: Program, history: Case['before']): Promise<string[]> {
  const lines: string[] = []
  for (const entry of history) lines.push(`${entry.event} ${entry.key}: ${await outcomeOf(perform(side, program, entry))}`)
  for (const key of ['x', 'y', 'x-child', 'y-child']) {
    lines.push(`read ${key}: ${await outcomeOf(side.call(key, 'perform', []))}`)
    const stored = side.getState(key).then(({ state, version, timers }) => {
      return [state, version, timers.map(({ due: _, ...timer }) => timer).sort((a, b) => (a.name < b.name ? -1 : 1))]
    })
    lines.push(`stored ${key}: ${await outcomeOf(stored)}`)
  }
  return lines
}

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-histories-'))
const nodes: RunningNode[] = []
t.teardown(async () => {
  await Promise.all(nodes.map(node => node.close()))
  await rm(folder, { recursive: true, force: true, maxRetries: 10 })
})
for (const name of ['a', 'b', 'c']) {
  const invite = await nodes[0]?.invite({ ttl: 600_000 })
  nodes.push(await join({ stateDir: path(folder, name), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1, invite }))
}
const first = nodes[0]!
await until('three nodes', async () => (await first.status()).members.length === 3)
await first.actors.policy({ memory: 1024 })

const typeOf = ({ name, program, identity }: Case, version: number) => actor(name, extendedDefinitionOf(program, version, identity))
// A real node does not passivate after each call either, which decides who first sees an invalid late change.
const mesh = testMesh([], { passivate: 'idle' })
t.teardown(() => mesh.close())

async function deploy(version: number): Promise<void> {
  const definitions = cases.map(
    ({ name, program, identity }, i) => `export const S${i} = actor('${name}', define(${fc.stringify(program)}, ${version}, '${identity}'))`
  )
  const imports = ["import { actor } from 'gradmesh'", `import { extendedDefinitionOf as define } from ${JSON.stringify(MODULE)}`]
  await writeFile(path(folder, 'subjects.ts'), [...imports, ...definitions].join('\n'))
  await first.deploy(path(folder, 'subjects.ts'), { now: true })
  await mesh.deploy(cases.map(one => typeOf(one, version)))
}

function sidesOf({ name }: Case): { real: Side; simulated: Side } {
  const options = { deadline: 60_000 }
  return {
    real: {
      call: (key, method, argument) => first.at<any>({ name }, key).call(method, argument, options),
      kill: key => first.actors.kill(`${name}/${key}`),
      getState: key => first.actors.getState(`${name}/${key}`),
      fireTimers: async () => {}
    },
    simulated: {
      call: (key, method, argument) => mesh.at<any, any>({ name }, key).call(method, argument, options),
      kill: key => mesh.kill(`${name}/${key}`),
      getState: key => mesh.getState(`${name}/${key}`),
      fireTimers: () => mesh.advance(0)
    }
  }
}

for (const [i, half] of (['before', 'after'] as const).entries()) {
  t.test(`a test mesh has the values and errors of real nodes ${half} a migration`, async t => {
    await deploy(i + 1)
    for (const one of cases) {
      const { real, simulated } = sidesOf(one)
      const [found, wanted] = [await transcript(simulated, one.program, one[half]), await transcript(real, one.program, one[half])]
      const at = found.findIndex((line, i) => line !== wanted[i])
      const event = fc.stringify(one[half][at])
      t.equal(
        found[at],
        wanted[at],
        `${one.name}: ${one.identity}, ${one.program.style}`,
        at < 0 ? {} : { before: wanted.slice(0, at), event }
      )
    }
  })
}

t.test('each limit is the same, and exceeding it leaves the same state', async t => {
  for (const [i, approach] of APPROACHES.entries()) {
    const key = `limit-${i}`
    const run = async (side: Side) => [
      await outcomeOf(side.call(key, 'approach', approach)),
      await outcomeOf(side.call(key, 'perform', []))
    ]
    const { real, simulated } = sidesOf(cases[i % runs]!)
    const wanted = await run(real)
    t.strictSame(await run(simulated), wanted, show(approach))
    if (!approach.isOver) t.notMatch(wanted[0], /retryable/, 'staying within it is no error')
  }
})
