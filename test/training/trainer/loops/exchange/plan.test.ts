import t from 'tap'
import { answerOf } from '../../../../../training/platform/trusted-network.ts'
import { splitOf } from '../../../../../training/spec/split.ts'
import { DeviceGroups } from '../../../../../training/trainer/loops/devices/device-groups.ts'
import { planExchange, planSteps, spanningTrainers } from '../../../../../training/trainer/loops/exchange/plan-core.ts'
import { Generation } from '../../../../../training/trainer/loops/generations-core.ts'
import { jobOf } from '../../../job/jobs.ts'

interface Setting {
  /** Each letter is a trainer and names its node. A capital has a GPU. Consecutive trainers are the parts of a split model. */
  on?: string
  /** The nodes that have a trusted network. */
  trusted?: string
}

/** Returns the plan of each trainer. */
function plansOf(options: object, { on = 'ab', trusted = '' }: Setting) {
  const spec = { ...jobOf().spec, strategy: 'allreduce', strategyOptions: {}, ...options }
  const job = { ...jobOf(), spec }
  const parts = splitOf(spec)?.count
  const members = [...on].map((letter, i) => {
    const node = letter.toLowerCase()
    const slot = `${node}/${letter === node ? 'cpu' : 'gpu'}:${i}`
    return { trainer: `${i}`, node, slot, ...(parts && { part: i % parts, replica: Math.floor(i / parts) }) }
  })
  const networkOf = (trainer: string) => (trusted.includes(members[Number(trainer)].node) ? { trustedAddress: '127.0.0.1' } : {})
  const record = { generation: 1, algorithm: spec.strategy, members, resume: { step: 0, from: [] } }
  return members.map(async ({ trainer: self }) => {
    const generation = new Generation(record as never, self)
    const groups = new DeviceGroups({
      peers: { self, on() {} },
      reporter: { event() {} },
      network: networkOf(self),
      askOfDeviceGroups: async (others: string[]) => others.map(other => answerOf(networkOf(other)))
    } as never)
    const devices = await groups.reachAmong(spanningTrainers(spec, generation), generation.signal)
    const abilities = { size: 1000, tail: 3, optimizer: 0, buckets: [0], deliversTensors: 'scriptArgs' in options, devices }
    return planExchange(planSteps(job, generation.record), generation, abilities)
  })
}

const script = (strategyOptions = {}) => ({ scriptArgs: [], strategyOptions })
const localSgd = { strategy: 'local-sgd' }
const hierarchical = { algorithm: 'hierarchical' }
const fourGpus = { on: 'ABCD', trusted: 'abcd' }

/** The job, its options, where it runs, the plan's `commits`, `onHosts` and `devices`, and any further fields of the plan. */
const TABLE: [string, object, Setting, string, object?][] = [
  ['allreduce', {}, {}, 'steps, gradients, none', { isLockstep: true, allowsBuckets: true }],
  ['a codec', { strategyOptions: { codec: 'int8' } }, { on: 'AA' }, 'steps, channels, none'],
  ['backup workers', { strategyOptions: { 'backup-workers': 1 } }, { on: 'AAB' }, 'steps, channels, none', { isLockstep: false }],

  ['a script', script(), {}, 'steps, tensors, none', { packs: true }],
  ['a lone script', script(), { on: 'a' }, 'steps, gradients, none'],
  ['a script with a codec', script({ codec: 'int8' }), {}, 'steps, tensors, none'],
  ['a script with error feedback', script({ codec: 'top-k:0.01' }), {}, 'steps, channels, none'],
  ['a hierarchical script', script(hierarchical), { on: 'aabb' }, 'steps, tensors, none'],
  ['a deterministic hierarchical script', { ...script(hierarchical), deterministic: true }, {}, 'steps, gradients, none'],

  ['local SGD', localSgd, { on: 'AA' }, 'kept rounds, round, none', { isLockstep: false }],
  ['local SGD alone', localSgd, { on: 'a' }, 'kept rounds, channels, none'],
  ['local SGD of a pipeline', { ...localSgd, pipeline: 2 }, { on: 'abcd' }, 'rounds, round, none'],
  ['DiLoCo with a codec', { strategy: 'diloco', strategyOptions: { codec: 'int8' } }, {}, 'kept rounds, channels, none'],

  ['nodes as workers', { ...localSgd, worker: 'node' }, { on: 'ABA' }, 'kept rounds, channels, node', { workers: [[0, 2], [1]] }],
  ['their plain sum', { worker: 'node' }, { on: 'aabb' }, 'steps, gradients, none', { sum: hierarchical }],
  ["their script's codec", { ...script({ codec: 'bf16' }), worker: 'node' }, {}, 'steps, channels, none', { allowsBuckets: false }],

  ['GPUs of one node', {}, { on: 'AA', trusted: 'a' }, 'steps, gradients, node'],
  ['one GPU on each node', {}, { on: 'AaB' }, 'steps, gradients, none'],
  ['a trusted network', {}, fourGpus, 'steps, gradients, all'],
  ['a partly trusted network', {}, { on: 'AAB', trusted: 'a' }, 'steps, gradients, node'],
  ['a CPU on a trusted network', {}, { on: 'AAb', trusted: 'ab' }, 'steps, gradients, node'],
  ['--exchange device on CPUs', { exchange: 'device' }, { on: 'aa' }, 'steps, gradients, node'],
  ['a codec between device groups', script({ codec: 'bf16' }), { on: 'AABB', trusted: 'ab' }, 'steps, tensors, node'],

  ['shards', { shard: 2 }, fourGpus, 'steps, gradients, all', { isSplit: true, allowsBuckets: false }],
  ["a script's shards", { ...script(), shard: 2 }, { on: 'AAAA' }, 'steps, gradients, none'],
  ['shards whose first node is not trusted', { shard: 2 }, { on: 'ABCD', trusted: 'bcd' }, 'steps, gradients, none'],
  ['shards whose second node is not', { shard: 2 }, { on: 'ABCD', trusted: 'acd' }, 'steps, gradients, none'],
  ['the shards of one replica', { shard: 2 }, { on: 'AB', trusted: 'ab' }, 'steps, gradients, none'],
  ['shards with --exchange host', { shard: 2, exchange: 'host' }, fourGpus, 'steps, gradients, none'],
  ['deterministic shards', { shard: 2, deterministic: true }, fourGpus, 'steps, gradients, none'],
  ['shards with a codec', { shard: 2, strategyOptions: { codec: 'bf16' } }, fourGpus, 'steps, channels, none'],
  ['shards under DiLoCo', { shard: 2, strategy: 'diloco' }, fourGpus, 'rounds, round, none'],
  ['a pipeline', { pipeline: 2 }, fourGpus, 'steps, gradients, none']
]

t.test('all trainers of a generation get the plan in the table', async t => {
  for (const [name, options, setting, expected, more = {}] of TABLE) {
    const plans = await Promise.all(plansOf(options, setting))
    t.same([...new Set(plans.map(({ commits, onHosts, devices }) => `${commits}, ${onHosts}, ${devices}`))], [expected], name)
    for (const plan of plans) t.has(plan, more, name)
  }
})
