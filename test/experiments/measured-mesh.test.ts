// Tests what is concluded from measurements of a mesh: the problems of its links, the choice of a strategy, and whether more nodes help.
import t from 'tap'
import { candidates, choose, predictScaling } from '../../experiments/simulate/measured.ts'
import { candidatesFor } from '../../library/auto-strategy.ts'
import { jobSpec } from '../../library/job-spec.ts'
import { diagnose } from '../../mesh/links/diagnosis.ts'
import { roundRobin } from '../../mesh/links/link-tester.ts'
import type { Link } from '../../mesh/links/types.ts'

/** Two nodes exchange 4 MB each way in an allreduce of this job, which takes 32 ms at 1 Gbit/s. */
const job = { parameters: 1_000_000, batch: 32, stepMs: 100, steps: 100_000 }
const network = (mbps: number, roundTripMs = 0.2, trainersPerNode = 1) => ({ nodes: 2, trainersPerNode, mbps, roundTripMs })
const chosenFor = async (...[links, steps = job.steps]: [ReturnType<typeof network>, number?]) =>
  (await choose(links, job, candidates({}, steps))).chosen.label

t.test('a slower network gets a codec first, and then a longer interval', async t => {
  t.equal(await chosenFor(network(10_000)), 'allreduce')
  t.equal(await chosenFor(network(1000)), 'allreduce:codec=fp16')
  // With int8, a step computes for 100 of 132 ms, so no interval could make it 1.6 times as fast.
  t.equal(await chosenFor(network(250)), 'allreduce:codec=int8')
  // Here it computes for 100 of 260 ms, and 16 steps with one exchange in fp16 for 1,600 of 1,920 ms.
  t.equal(await chosenFor(network(50)), 'local-sgd:h=16+codec=fp16')
})

t.test('a long round trip gets an interval, and so does a link that several trainers share', async t => {
  // The two phases of an allreduce take one round trip, so computing for 80 % of the time needs at least 12 steps.
  t.equal(await chosenFor(network(100_000, 300)), 'local-sgd:h=16')
  t.equal(await chosenFor(network(250, 0.2, 8)), 'local-sgd:h=8')
})

t.test('a short job keeps twenty averaging rounds, and is told that one node would be faster', async t => {
  const { chosen, reasons } = await choose(network(10), job, candidates({ codec: 'fp16' }, 100))
  t.equal(chosen.label, 'local-sgd:h=4+codec=fp16')
  t.match(reasons.join('\n'), /nothing that suits this job reaches 80 %.*one node alone would be faster/s)
})

t.test("every candidate keeps the user's flags", async t => {
  const labels = async (flags: object) =>
    (await candidatesFor(jobSpec({ model: 'mlp', data: 'digits', strategy: 'auto', ...flags }, '.'), 40)).map(({ label }) => label)
  t.same(await labels({ codec: 'bf16' }), ['allreduce:codec=bf16', 'local-sgd:h=2+codec=bf16'])
  t.same(await labels({ strategyOption: { h: 7 } }), ['local-sgd:h=7', 'local-sgd:codec=fp16+h=7'])
  t.same(await labels({ syncBatchNorm: true }), ['allreduce', 'allreduce:codec=fp16', 'allreduce:codec=int8'])
  t.same(await labels({ backupWorkers: 1 }), ['allreduce:backup-workers=1'])
  await t.rejects(labels({ strategyOption: { topology: 'ring' } }), { exitCode: 2, message: /^--strategy auto chooses .*topology/ })
})

t.test('more nodes help on a fast network and not on a slow one', async t => {
  const { steps: _, ...model } = job
  const answer = async (mbps: number) =>
    (await predictScaling(network(mbps), { ...model, trainers: [1] }, candidates({}).slice(0, 1))).answers
  t.match(await answer(10_000), [{ helps: true, nodes: 2, moreNodes: 4 }])
  t.match(await answer(10), [{ helps: false, message: /no: .*One node alone would be faster/ }])
})

t.test('every pair is tested once, and no node twice in a round', async t => {
  for (const size of [0, 1, 2, 5, 8]) {
    const rounds = roundRobin(Array.from({ length: size }, (_, i) => i))
    const pairs = rounds.flat().map(pair => pair.toSorted().join())
    t.same([pairs.length, new Set(pairs).size], Array(2).fill(Math.abs((size * (size - 1)) / 2)))
    t.ok(rounds.every(round => new Set(round.flat()).size === 2 * round.length))
  }
})

t.test('a fault is reported once, for the node that has it', async t => {
  const nodes = ['a', 'b', 'c'].map(peer => ({
    peer,
    host: peer,
    state: 'ready' as const,
    ...(peer === 'c' && { behindNat: true as const })
  }))
  const problems = (measure: (from: string, to: string) => Partial<Link>) =>
    diagnose(
      nodes,
      nodes.flatMap(({ peer: from }) => nodes.flatMap(({ peer: to }) => (from === to ? [] : [{ from, to, ...measure(from, to) }])))
    )
  const clock = (peer: string) => (peer === 'c' ? 90_000 : 0)
  t.same(
    problems((from, to) => ({ clockOffsetMs: clock(to) - clock(from) })).map(problem => problem.message),
    ['the clock of c is 90.0 s ahead of its peers']
  )
  t.match(
    problems((_, to) => ({ nodePort: { port: 4001, state: to === 'b' ? 'refused' : 'open' } })),
    { length: 1, 0: { message: /^a, c cannot connect to port 4001 of b/, mend: /--announce/ } }
  )
  const blockedAt = (hosts: string) =>
    problems((_, to) => ({ gradientPorts: [{ port: 40_000, state: hosts.includes(to) ? 'blocked' : 'open' }] }))
  t.match(blockedAt('a'), { length: 1, 0: { standing: 'lacks', mend: /--bulk-ports FIRST-LAST/ } })
  t.match(blockedAt('ab'), [{ standing: 'broken', mend: /--behind-nat/ }, { standing: 'broken' }])
  t.match(blockedAt('ac'), [{ standing: 'lacks' }, { standing: 'lacks' }], 'a node behind NAT falls back to a relay')
  const unreachable = { nodePort: { port: 4001, state: 'blocked' }, gradientPorts: [{ port: 40_000, state: 'blocked' }] } as Partial<Link>
  t.match(
    problems((_, to) => (to === 'c' ? unreachable : {})),
    { length: 1, 0: { message: /^c is behind NAT/, mend: /^nothing is required/ } }
  )
  t.match(
    problems((from, to) => ({ relayed: from !== 'c' && to !== 'c' })),
    { length: 1, 0: { check: 'relay', message: /^a reaches b through a relay/ } }
  )
})
