// Downloads DistilGPT2 from Hugging Face by name. It needs 16 GB of memory. VARIANTS selects some of the jobs, with commas between them.
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import t from 'tap'
import { type Host, Network, networkUnavailable, startNode } from '../../hosts/index.ts'
import { findPython } from '../../interop/support/programs.ts'
import { jsonLines, until } from '../../processes/cluster.ts'

const STEPS = 42
const BATCH = 4
const ROUND = 3
const VARIANTS = {
  allreduce: '',
  gossip: '--strategy gossip',
  diloco: `--strategy diloco --strategy-option h=${ROUND}`,
  'async-diloco': `--strategy async-diloco --strategy-option h=${ROUND}`,
  shard: `--shard 2 --strategy diloco --strategy-option h=${ROUND}`
}
const DOWNLOAD = `import huggingface_hub, sys
huggingface_hub.snapshot_download("distilbert/distilgpt2", local_dir=sys.argv[1], allow_patterns=["*.json", "*.txt", "*.safetensors"])`
const MODEL = join(import.meta.dirname, '../../../build/models/distilbert/distilgpt2')
/** Three of a sentence's seven predicted words are one of three, so no model has a lower expected loss. */
const ENTROPY = (3 * Math.log(3)) / 7
const IN_PROJECT = { cwd: 'project' }

const { path: python, skip: noPython } = findPython('torch', 'transformers', 'accelerate')
const skip = noPython || networkUnavailable()
const timeout = 900_000
t.setTimeout(5 * timeout)
if (!skip) execFileSync(python, ['-c', DOWNLOAD, MODEL], { stdio: 'pipe' })

async function lossOf(host: Host, model: string): Promise<number> {
  return Number((await host.output(`python train.py ${model} 0`, IN_PROJECT)).match(/test loss (\S+)/)![1])
}

function startJob(t, host: Host, flags: string, steps: number) {
  const command = host.start(`mesh train train.py --json --log-every 1 --threads 1 ${flags} -- ${MODEL} ${steps}`, IN_PROJECT)
  const events = (type: string) => jsonLines(command.output()).filter(event => event.type === type)
  const step = () => Math.max(0, ...events('metrics').map(event => event.step))
  const reach = async (what: string, isReached: () => boolean) => {
    await until(what, () => isReached() || command.child.exitCode !== null, timeout / 3).catch(() => {})
    if (!isReached()) throw new Error(`the job has not reached ${what}:\n${command.output().slice(-5000)}`)
    t.comment(`${what}: step ${step()} after ${Math.round(process.uptime())} s`)
  }
  return {
    command,
    events,
    step,
    async trainWith(trainers: number, steps: number) {
      await reach(`${trainers} trainers`, () => events('generation').at(-1)?.members.length === trainers)
      const last = step() + steps
      await reach(`${steps} more steps`, () => step() >= last)
    },
    /** Returns the number of trainers that have ever been members, and how often the group has shrunk. */
    history() {
      const groups = events('generation').map(({ members }) => members)
      const losses = groups.filter((members, i) => i > 0 && groups[i - 1].some(trainer => !members.includes(trainer)))
      return { trainers: new Set(groups.flat()).size, losses: losses.length }
    }
  }
}

let initialLoss: number | undefined
for (const name of process.env.VARIANTS?.split(',') ?? Object.keys(VARIANTS)) {
  t.test(`${name}: an unchanged Trainer script learns through a join, a power cut, a stop and a resume`, { skip, timeout }, async t => {
    const parts = name === 'shard' ? 2 : 1
    // A sharded step takes longer, so fewer of them pass while a host starts.
    const steps = STEPS / parts
    const flags = ['--python', '--gpus', '0', '--cpus', String(parts), '--listen=/ip4/0.0.0.0/tcp/4001']
    const network = new Network(t, { python, env: { OMP_NUM_THREADS: '1', HF_HUB_OFFLINE: '1' } })
    const [a, b] = ['a', 'b'].map(name => network.addHost(name))
    a.write({ project: new URL('strategies', import.meta.url) })
    const node = await startNode(a, flags)
    const first = startJob(t, a, `${VARIANTS[name]} --out run`, steps)
    initialLoss ??= await lossOf(a, MODEL)
    await first.trainWith(parts, 1)
    await startNode(b, flags, { invitedBy: node })
    await first.trainWith(2 * parts, 2 * ROUND)
    b.powerOff()
    await first.trainWith(parts, ROUND)
    t.same(first.history(), { trainers: 2 * parts, losses: 1 }, 'only the power cut has cost trainers', { text: first.command.output() })
    await a.output(`mesh stop ${first.events('submitted')[0].job}`)
    await first.command.ended

    b.powerOn()
    await startNode(b, flags)
    const second = startJob(t, a, `--resume run --trainers ${2 * parts}`, steps)
    const { code, text } = await second.command.ended
    t.equal(code, 0, 'the resumed job succeeds', { text })
    t.same(second.history(), { trainers: 2 * parts, losses: 0 }, 'it loses no trainer', { text })
    t.ok(second.events('metrics')[0].step > first.step() - ROUND, `it continues from step ${first.step()}`, { text })
    const missing = BATCH * steps - second.events('epoch').at(-1).committed
    // Under `diloco`, a lost trainer takes its half of the open round with it.
    t.ok(missing >= 0 && missing <= (name === 'diloco' ? (ROUND * BATCH) / 2 : 0), `${missing} samples are missing`)
    const loss = await lossOf(a, 'out')
    t.ok(
      loss - ENTROPY < 0.1 * (initialLoss - ENTROPY),
      `the loss has fallen from ${initialLoss} to ${loss}, where ${ENTROPY} is the least`
    )
  })
}
