// The trainers on a node's emulated GPUs share the host's copy of their state. The kernel's counts of their memory are the measure.
import { cpSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { arenaBytes } from '../../../cli/doctor/arena-memory.ts'
import { ProcessTable } from '../../../native/index.ts'
import { Cluster, ended } from '../../processes/cluster.ts'
import { emulateGpus } from '../support/emulated-gpus.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
/** The parameters of the script's model and Adam's two moments, in float32. A smaller model would be copied for its export. */
const STATE_BYTES = 12 * 8 * 512 * 513
const TIMEOUT_MS = 900_000
t.setTimeout(TIMEOUT_MS)

t.test(
  'three trainers hold two copies of their state while they resume, and then one, also in a join',
  { skip, timeout: TIMEOUT_MS },
  async t => {
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const at = (name: string) => join(cluster.folder, name)
    cpSync(new URL('../fixtures/host-memory', import.meta.url), at('project'), { recursive: true })
    const { env } = await emulateGpus(python, at('log'), 3)
    const node = await cluster.join('node', ['--python', python, '--gpus', '3'], { address: '127.0.0.1', enter: [], env })
    const processes = new ProcessTable()
    const train = async (...flags: string[]) => {
      const args = ['train', 'train.py', '--node', at('node'), '--trainers', '3', '--wait', '--accept-differences', ...flags]
      const { child, output } = cluster.command(args, {}, ['env', '-C', at('project')])
      const peaks = { starting: 0, training: 0 }
      for (; child.exitCode === null && child.signalCode === null; await sleep(100)) {
        const [family] = await processes.families([node.process.pid!])
        const phase = output().includes('sum their gradients') ? 'training' : 'starting'
        peaks[phase] = Math.max(peaks[phase], arenaBytes(family) / STATE_BYTES)
      }
      await ended(child)
      t.comment(output())
      const [, updates, error] = /after (\d+) updates, the error is (\S+)/.exec(output()) ?? []
      t.ok(Number(error) < 1e-5, `the weights differ from those of one process by ${error}`)
      return { output: output(), updates: Number(updates), ...peaks }
    }

    const first = await train('--steps', '3', '--out', at('first'))
    t.match(first, { updates: 3, output: 'were resynchronized' })
    const second = await train('--resume', at('first'), '--steps', '300')
    t.match(second, { updates: 6, output: 'SIGKILL' })
    t.notMatch(second.output, 'resynchronized')
    // The others load the checkpoint only when the original has reached its first step, and has stored the state that it has there.
    t.ok(second.starting < 2.25, `the node has held ${second.starting} copies before its first step`)
    t.ok(second.training >= 1 && second.training < 1.25, `it has held ${second.training} copies afterwards`)
  }
)
