/**
 * Plants causes of slowness in a script, follows the advice of each job's first verdict, and compares the promised gain with the real one.
 *
 *   npm run bench -- verdict [CASE …]
 *
 * Two hosts share a link of 20 Mbit/s, and sleeps stand for their GPUs and disks. It needs root, iproute2, nftables and PyTorch.
 */
import { readFileSync } from 'node:fs'
import { parseArgs } from 'node:util'
import { Network, networkUnavailable, startMesh } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { jsonLines, until, Watch } from '../test/processes/cluster.ts'

const WARM_UP_STEPS = 4
const TIMED_STEPS = 10

/** The script's arguments, the expected cause, and the arguments that follow advice which is not a flag. */
const CASES: Record<string, { args: string; cause?: string; remedied?: string }> = {
  healthy: { args: '' },
  loader: { args: '--read-ms 40', cause: 'loader', remedied: '--read-ms 40 --workers 2' },
  'slow-host': { args: '--slowdown 3', cause: 'host' },
  'useless-host': { args: '--sample-ms 10 --slowdown 16', cause: 'host' },
  'slow-link': { args: '--sample-ms 60 --width 300', cause: 'link' },
  'useless-link': { args: '--sample-ms 25 --width 500', cause: 'link' },
  saving: { args: '--save-every 1', cause: 'saving', remedied: '--save-every 10' }
}

const { positionals } = parseArgs({ allowPositionals: true })
const { path: python, skip } = findPython('torch')
const problem = positionals.every(name => name in CASES) ? skip || networkUnavailable() : `the cases are ${Object.keys(CASES).join(', ')}`
if (problem) {
  console.error(problem)
  process.exit(2)
}

const cleanups: (() => unknown)[] = []
try {
  const network = new Network({ teardown: close => void cleanups.push(close) }, { python })
  const hosts = ['a', 'b'].map(name => network.addHost(name, { megabits: 20 }))
  const [{ host, client }] = await startMesh(hosts, ['--python', '--threads', '1'])
  host.write({ 'project/train.py': readFileSync(new URL('./verdict/train.py', import.meta.url), 'utf8') })

  /** Starts a job, and times its steps by the clock of one trainer. */
  const start = async (flags: string, args: string, steps = TIMED_STEPS) => {
    const { code, text } = await host.start(`mesh train train.py --detach --json --log-every 1 ${flags} -- ${args}`, { cwd: 'project' })
      .ended
    if (code !== 0) throw new Error(text)
    const { job } = jsonLines(text).find(({ type }) => type === 'submitted')
    const watch = new Watch(client, job)
    const timeOf = (step: number) =>
      until(`step ${step}`, () => watch.events.filter(e => e.type === 'metrics').find(e => e.step === step && e.rank === 0)?.time)
    const stepMs = ((await timeOf(WARM_UP_STEPS + steps)) - (await timeOf(WARM_UP_STEPS))) / steps
    return { stepMs, watch, stop: () => client.stop(job).then(() => watch.over) }
  }

  for (const name of positionals.length > 0 ? positionals : Object.keys(CASES)) {
    const { args, cause, remedied = args } = CASES[name]
    const planted = await start('--trainers 2', args)
    const { message, verdict } = await until('a verdict', () => planted.watch.events.filter(e => e.type === 'log').find(e => e.verdict))
    await planted.stop()
    console.log(`${name}, ${planted.stepMs.toFixed(0)} ms per step: ${message}`)
    if (verdict!.cause !== cause) {
      console.log(`  the cause should be ${cause ?? 'none'}`)
      process.exitCode = 1
    }
    const alone = { action: '--trainers 1', gain: 1 / verdict!.speedup, settings: { interval: undefined } }
    for (const { action, gain, settings } of cause === undefined ? [alone] : verdict!.remedies) {
      const { interval = 1 } = settings ?? {}
      const flags = `${action.includes('--trainers') ? '' : '--trainers 2'} ${settings ? action : ''}`
      const changed = await start(flags, settings ? args : remedied, interval * Math.ceil(TIMED_STEPS / interval))
      await changed.stop()
      console.log(`  ${action}: promised ${gain.toFixed(2)}, measured ${(planted.stepMs / changed.stepMs).toFixed(2)}`)
    }
  }
} finally {
  for (const close of cleanups.reverse()) await close()
}
