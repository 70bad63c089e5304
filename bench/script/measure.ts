// Runs one program under one system on new hosts, and measures it from outside.
import { execFileSync } from 'node:child_process'
import { globSync, readdirSync, readFileSync, statSync, watch } from 'node:fs'
import { MIN_FREED_BYTES } from '../../jobs/retention/spare-copies.ts'
import { type Command, HOME, type Host, type HostNode, Network, startMesh } from '../../test/hosts/index.ts'
import { until } from '../../test/processes/cluster.ts'
import { childrenOf, usageOf } from '../peak-memory-run.ts'

/** `one-trainer` is gradmesh on a single host. Under a `-grouped` system, the program groups its batches by length. */
export const SYSTEMS = {
  alone: { launcher: 'python', hosts: 1 },
  torchrun: { launcher: 'torchrun', hosts: 2 },
  gradmesh: { launcher: 'mesh', hosts: 2 },
  'gradmesh-own-results': { launcher: 'mesh', hosts: 2 },
  'mesh-python': { launcher: 'mesh python', hosts: 2 },
  'one-trainer': { launcher: 'mesh', hosts: 1 },
  'gradmesh-unsorted': { launcher: 'mesh', hosts: 2 },
  'alone-grouped': { launcher: 'python', hosts: 1 },
  'torchrun-grouped': { launcher: 'torchrun', hosts: 2 },
  'torchrun-bf16-hook': { launcher: 'torchrun', hosts: 2 }
} as const
export type System = keyof typeof SYSTEMS

const SYSTEM_FLAGS: Partial<Record<System, string[]>> = {
  'gradmesh-unsorted': ['--keep-padding'],
  'gradmesh-own-results': ['--own-results']
}
/** Every trainer writes there, which gradmesh allows in a hidden file of the home folder. */
const MARKS = `${HOME}/.marks`
const HELPERS = ['clock.py', 'hf_common.py', 'fast_bfloat16.py']
/** Sampling takes CPU time from the program, so it is rare. */
const MEMORY_INTERVAL_MS = 500
const MS_PER_TICK = 10

export interface Setup {
  python: string
  file: string
  steps: number
  args: string[]
  /** The flags of `mesh train` or `mesh python`. */
  flags: string[]
  megabits: number
  /** The number of hosts of a system that has several. */
  hosts: number
  /** The folder of a pretrained model. */
  model: string | undefined
  /** Whether a job runs a second time, from a warm start. */
  runsAgain: boolean
}

/** A figure is absent if the program or the system has no such part. Those of CPU time, memory and disk are the first host's. */
export interface Figures extends Partial<Record<'validationS' | 'saveS' | 'laterDiskMB' | Role | ThreadKind, number | undefined>> {
  firstStepS: number
  /** These two are of a second run after an edit, which starts in the nodes' spare processes. */
  warmFirstStepS?: number
  warmWholeS?: number
  stepMs: number
  endingS: number
  wholeS: number
  /** What all hosts have sent, with the packets' headers. */
  stepSentMB: number
  sentMB: number
  memoryMB: number
  /** The peak of the script's own process, where the command has become that. */
  scriptMemoryMB?: number
  writtenMB: number
  diskMB: number
}

export interface Measured {
  figures: Figures
  /** The job's last statement on its own speed. */
  verdict: string | undefined
}

export type Role = 'python' | 'trainer' | 'node' | 'command'
/** The threads of the Node.js processes. V8's own ones compile and collect garbage. */
type ThreadKind = 'eventLoops' | 'v8Threads' | 'otherThreads'
type CpuTimes = Map<Role | ThreadKind, number>
/** A process that the benchmark has started, with its role and those of its descendants by their depth. */
type Tree = { pid: number; roles: Role[] }

export function median(numbers: number[]): number | undefined {
  const sorted = numbers.toSorted((a, b) => a - b)
  return sorted.length === 0 ? undefined : (sorted[(sorted.length - 1) >> 1]! + sorted[sorted.length >> 1]!) / 2
}

export async function measure(system: System, setup: Setup): Promise<Measured> {
  const { python, file, megabits, model } = setup
  const env = { BENCHMARK_MARKS: MARKS, BENCHMARK_SYSTEM: system, BENCHMARK_MODEL: model ?? '' }
  const settings = { OMP_NUM_THREADS: '1', GLOO_SOCKET_IFNAME: 'eth0', HF_HUB_OFFLINE: '1', HF_HUB_DISABLE_TELEMETRY: '1' }
  const network = new Network(undefined, { python, folders: model ? [model] : [], env: { ...env, ...settings } })
  try {
    const hosts = Array.from({ length: SYSTEMS[system].hosts > 1 ? setup.hosts : 1 }, (_, i) =>
      network.addHost(`host${i + 1}`, { megabits })
    )
    const project = Object.fromEntries([file, ...HELPERS].map(name => [`project/${name}`, new URL(name, import.meta.url)]))
    project['project/networks.py'] = new URL('../networks.py', import.meta.url)
    for (const host of hosts) host.write({ [MARKS]: '', ...((SYSTEMS[system].launcher === 'torchrun' || host === hosts[0]) && project) })
    return await run(system, setup, hosts, env)
  } finally {
    network.close()
  }
}

async function run(system: System, setup: Setup, hosts: Host[], env: Record<string, string>): Promise<Measured> {
  const first = hosts[0]!
  const options = { env: { GRADMESH_WARM_START: 'true' } }
  const { launcher } = SYSTEMS[system]
  const nodes = !launcher.startsWith('mesh') ? [] : await startMesh(hosts, ['--python', setup.python], options)
  const [node] = nodes
  const diskBefore = diskMB(first)
  const sentBefore = sentMB(hosts)
  const writtenBefore = writtenMB(process.pid)
  const started = Date.now() / 1000
  const commands = start(system, setup, hosts, env)
  const trees: Tree[] = [{ pid: commands[0]!.child.pid!, roles: launcher.endsWith('python') ? ['python'] : ['command', 'python'] }]
  if (node !== undefined) trees.push({ pid: node.command.child.pid!, roles: ['node', 'trainer', 'python'] })

  const warmUp = Math.ceil(setup.steps / 5)
  const usage = watchUsage(hosts, trees, [warmUp, setup.steps - 1])
  let memory = 0
  let scriptMemory = 0
  const sampler = setInterval(() => {
    memory = Math.max(memory, usageOf(...trees.map(({ pid }) => pid)).total)
    if (launcher.endsWith('python')) scriptMemory = Math.max(scriptMemory, usageOf(trees[0]!.pid).total)
  }, MEMORY_INTERVAL_MS)
  const [output] = await Promise.all(commands.map(outputOf)).finally(() => {
    clearInterval(sampler)
    usage.close()
  })
  const ended = Date.now() / 1000

  // Only the main process is sure to note its saves.
  const marks = hosts.map(marksOf).toSorted((a, b) => b.length - a.length)[0]!
  const durations = (kind: string) => marks.flatMap((mark, i) => (mark.kind === kind ? mark.time - (marks[i - 1]?.time ?? started) : []))
  const steps = durations('step')
  if (steps.length !== setup.steps || (launcher !== 'mesh python' && hosts.some(host => marksOf(host).length < setup.steps)))
    throw new Error(`not every host has taken ${setup.steps} steps:\n${output}`)
  const figures = {
    firstStepS: steps[0]!,
    stepMs: 1000 * median(steps.slice(warmUp))!,
    validationS: median(durations('validation')),
    saveS: median(durations('save')),
    endingS: ended - marks.at(-1)!.time,
    wholeS: ended - started,
    ...usage.perStep(),
    sentMB: sentMB(hosts) - sentBefore,
    memoryMB: memory / 1e6,
    ...(scriptMemory > 0 && { scriptMemoryMB: scriptMemory / 1e6 }),
    writtenMB: writtenMB(process.pid) - writtenBefore,
    diskMB: diskMB(first) - diskBefore,
    laterDiskMB: system === 'gradmesh' && (await hasFreedCopies(node!)) ? diskMB(first) - diskBefore : undefined
  }
  const warm = launcher === 'mesh' && setup.runsAgain && (await runAgain(nodes, setup, () => start(system, setup, hosts, env)[0]!))
  return { figures: { ...figures, ...warm }, verdict: output!.match(/^speed: .* \(estimated\).*|^mesh: (divided|no call).*/gm)?.at(-1) }
}

/** Edits the program below its imports, and runs it again once each node's spare is ready. */
async function runAgain(nodes: HostNode[], { file }: Setup, start: () => Command): Promise<Pick<Figures, 'warmFirstStepS' | 'warmWholeS'>> {
  const [{ host: first, client }] = nodes as [HostNode]
  first.write({ [`project/${file}`]: `${first.read(`project/${file}`)}\nEDITED = True\n` })
  for (const { host, client } of nodes) {
    host.write({ [MARKS]: '' })
    await until(`a spare on ${host.name}`, async () => (await client.status()).spares?.some(({ state }) => state === 'ready'), 120_000)
  }
  const started = Date.now() / 1000
  await outputOf(start())
  const warmWholeS = Date.now() / 1000 - started
  const { job } = (await client.status()).jobs.toSorted((a, b) => b.submitted - a.submitted)[0]!
  const { text } = await first.run(['mesh', 'logs', job, '--json'])
  if (text.match(/warm start:/g)?.length !== nodes.length) throw new Error(`not every host has started warm:\n${text}`)
  return { warmFirstStepS: marksOf(first).find(({ kind }) => kind === 'step')!.time - started, warmWholeS }
}

function start(system: System, { python, file, steps, args, flags }: Setup, hosts: Host[], env: Record<string, string>): Command[] {
  const [first, own, options] = [hosts[0]!, [String(steps), ...args], { cwd: 'project' }]
  if (SYSTEMS[system].launcher === 'python') return [first.start([python, file, ...own], options)]
  if (SYSTEMS[system].launcher === 'mesh python')
    return [first.start(['mesh', 'python', '--python', python, ...flags, file, ...own], options)]
  if (SYSTEMS[system].launcher === 'torchrun') {
    const torchrun = [python, '-m', 'torch.distributed.run', '--nnodes', String(hosts.length), '--master-addr', first.address]
    return hosts.map((host, rank) => host.start([...torchrun, '--node-rank', String(rank), file, ...own], options))
  }
  const variables = Object.entries(env).flatMap(([name, value]) => (value === '' ? [] : ['--env', `${name}=${value}`]))
  return [
    first.start(['mesh', 'train', file, '--threads', '1', ...flags, ...(SYSTEM_FLAGS[system] ?? []), ...variables, '--', ...own], options)
  ]
}

async function outputOf(command: Command): Promise<string> {
  const { code, text } = await command.ended
  if (code !== 0) throw new Error(`the program ended with ${code}:\n${text.slice(-3000)}`)
  return text
}

function marksOf(host: Host): { kind: string; time: number }[] {
  return [...host.read(MARKS).matchAll(/(\w+) (\S+)\n/g)].map(([, kind, time]) => ({ kind: kind!, time: Number(time) }))
}

/** Waits until the submitting node has left a script's large files to the other one. Returns false if it has none. */
async function hasFreedCopies({ stateDir }: HostNode): Promise<boolean> {
  const copies = () => globSync(`${stateDir}/jobs/*/{snapshots/*.object,checkpoints/*/state.safetensors}`)
  if (!copies().some(file => (statSync(file, { throwIfNoEntry: false })?.size ?? 0) >= MIN_FREED_BYTES)) return false
  await until('the node to free its copies', () => copies().length === 0, 120_000)
  return true
}

/** Hard links count once. */
function diskMB(host: Host): number {
  // `du` fails if a node deletes a file meanwhile, but still prints the total.
  const text = execFileSync('sh', ['-c', 'du --summarize --block-size=1 "$0" 2>/dev/null || true', host.path()], { encoding: 'utf8' })
  return Number.parseInt(text, 10) / 1e6
}

/** Returns what a process and its descendants have written to disks. The kernel adds the count of a process that ends to its parent's. */
function writtenMB(pid: number): number {
  try {
    const own = Number(/^write_bytes: (\d+)/m.exec(readFileSync(`/proc/${pid}/io`, 'utf8'))![1]) / 1e6
    return childrenOf(pid).reduce((sum, child) => sum + writtenMB(child), own)
  } catch {
    // The process has just ended.
    return 0
  }
}

function sentMB(hosts: Host[]): number {
  return hosts.reduce((sum, host) => sum + host.traffic().sent, 0) / 1e6
}

/** Reads the processes' CPU times and the hosts' traffic when each of two steps has ended. */
function watchUsage(hosts: Host[], trees: Tree[], atSteps: [number, number]) {
  const host = hosts[0]!
  const readings: { step: number; times: CpuTimes; sentMB: number }[] = []
  const watcher = watch(host.path(MARKS), () => {
    const step = host.read(MARKS).split('step').length - 1
    if (readings.length === atSteps.length || step < atSteps[readings.length]!) return
    const times: CpuTimes = new Map()
    for (const tree of trees) addCpuTimes(tree, times)
    readings.push({ step, times, sentMB: sentMB(hosts) })
  })
  return {
    close: () => watcher.close(),
    perStep(): Pick<Figures, Role | ThreadKind | 'stepSentMB'> {
      const [from, to] = [readings[0]!, readings[1]!]
      const steps = to.step - from.step
      const times = [...to.times].map(([role, ms]) => [role, (ms - (from.times.get(role) ?? 0)) / steps])
      return { ...Object.fromEntries(times), stepSentMB: (to.sentMB - from.sentMB) / steps }
    }
  }
}

export function addCpuTimes({ pid, roles }: Tree, times: CpuTimes): void {
  const add = (key: Role | ThreadKind, ms: number) => times.set(key, (times.get(key) ?? 0) + ms)
  try {
    // A node may already be preparing the next job's process.
    if (roles[0] === 'trainer' && readFileSync(`/proc/${pid}/cmdline`, 'utf8').includes('supervisor.py')) return
    const { name, ms } = cpuTimeOf(`/proc/${pid}`)
    add(roles[0]!, ms)
    for (const id of name.includes('MainThread') ? readdirSync(`/proc/${pid}/task`) : []) {
      const thread = cpuTimeOf(`/proc/${pid}/task/${id}`)
      add(Number(id) === pid ? 'eventLoops' : thread.name.includes('V8Worker') ? 'v8Threads' : 'otherThreads', thread.ms)
    }
  } catch {
    // The process or one of its threads has just ended.
  }
  for (const child of childrenOf(pid)) addCpuTimes({ pid: child, roles: roles.length > 1 ? roles.slice(1) : roles }, times)
}

function cpuTimeOf(folder: string): { name: string; ms: number } {
  const [, name, fields] = /\((.*)\)(.*)/s.exec(readFileSync(`${folder}/stat`, 'utf8'))!
  const [user, system] = fields!.split(' ').slice(12).map(Number)
  return { name: name!, ms: (user! + system!) * MS_PER_TICK }
}
