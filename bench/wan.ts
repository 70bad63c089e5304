/**
 * Measures an allreduce over slow and long links, with the trainers' own encrypted code, next to PyTorch's Gloo, which does not encrypt.
 *
 *   npm run bench -- wan [--rates 100,1000] [--delays 1,25] [--ranks 2] [--bytes 26214400] [--seconds 6] [--over stream,segments]
 *                        [--peers gloo] [--congestion cubic] [--json]
 *
 * Each rank has a network namespace of its own. Rates are in Mbit/s per host, and delays are one-way in milliseconds. The allreduces run back
 * to back, for about `--seconds` after a warm-up of a third of that. A time is the mean over all rounds and ranks, and `limit` is the time
 * that the bytes take at the link's rate. `stream` is the native TCP allreduce, and `segments` is the allreduce over channels.
 *
 * It needs root, iproute2 and a C compiler.
 */
import { execFile } from 'node:child_process'
import { randomUUID } from 'node:crypto'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseArgs, promisify } from 'node:util'
import { type Host, withLink } from '../test/hosts/index.ts'
import { findPython } from '../test/interop/support/programs.ts'
import { startRanks } from './allreduce-run.ts'

const { values } = parseArgs({
  options: {
    rates: { type: 'string', default: '100,1000' },
    delays: { type: 'string', default: '1,25' },
    ranks: { type: 'string', default: '2' },
    bytes: { type: 'string', default: '26214400' },
    seconds: { type: 'string', default: '6' },
    over: { type: 'string', default: 'stream' },
    peers: { type: 'string', default: 'gloo' },
    congestion: { type: 'string' },
    json: { type: 'boolean', default: false }
  }
})

/** TCP's share of the bytes on Ethernet with an MTU of 1,500. */
const PAYLOAD_SHARE = 1448 / 1538

function refuse(problem: string): never {
  console.error(problem)
  process.exit(2)
}

function positive(name: 'rates' | 'delays' | 'ranks' | 'bytes' | 'seconds'): number[] {
  const numbers = values[name].split(',').map(Number)
  return numbers.every(number => number > 0 && Number.isFinite(number))
    ? numbers
    : refuse(`--${name} must be positive, not '${values[name]}'`)
}

const [rates, delays] = [positive('rates'), positive('delays')]
const [ranks, bytes, seconds] = [positive('ranks')[0]!, positive('bytes')[0]!, positive('seconds')[0]!]
const modes = values.over.split(',')
if (!modes.every(mode => ['stream', 'segments'].includes(mode))) refuse(`--over takes stream and segments, not '${values.over}'`)
if (process.getuid?.() !== 0) refuse('this benchmark creates network namespaces; run it as root')
const python = values.peers.includes('gloo') ? findPython('torch') : undefined
if (python?.skip) console.error(`Gloo is not measured: ${python.skip}`)
const scratch = mkdtempSync(join(tmpdir(), 'gradmesh-bench-'))
process.on('exit', () => rmSync(scratch, { recursive: true, force: true }))

const mean = (times: number[]): number => times.reduce((sum, time) => sum + time, 0) / times.length

async function own(over: string, hosts: Host[], rounds: number, warm: number): Promise<number> {
  const group = await startRanks(ranks, over, hosts)
  const results = await group.measure(bytes, rounds, warm)
  await group.stop()
  return mean(results.flatMap(result => result.times))
}

async function gloo(path: string, hosts: Host[], rounds: number, warm: number): Promise<number> {
  const store = join(scratch, randomUUID())
  const times = hosts.map(async ({ enter }, rank) => {
    const script = [join(import.meta.dirname, 'wan-gloo.py'), rank, ranks, store, bytes, warm, rounds].map(String)
    const [program, ...args] = [...enter, path, ...script]
    const { stdout } = await promisify(execFile)(program!, args, { env: { ...process.env, GLOO_SOCKET_IFNAME: 'eth0' } })
    const result = /result (.+)/.exec(stdout)?.[1]
    if (result === undefined) throw new Error(`Gloo printed no result:\n${stdout}`)
    return result.split(' ').map(Number)
  })
  return mean((await Promise.all(times)).flat())
}

if (!values.json) console.log(`allreduce of ${bytes} bytes between ${ranks} ranks, in milliseconds`)
for (const megabits of rates) {
  for (const delayMs of delays) {
    const limitMs = (2 * (ranks - 1) * bytes * 8) / ranks / (megabits * 1000 * PAYLOAD_SHARE)
    const rounds = Math.ceil((seconds * 1000) / (limitMs + 8 * delayMs))
    const warm = Math.ceil(rounds / 3)
    await withLink({ hosts: ranks, megabits, delayMs, congestion: values.congestion }, scratch, async hosts => {
      const glooMs = python?.path ? await gloo(python.path, hosts, rounds, warm) : undefined
      for (const over of modes) {
        const ownMs = await own(over, hosts, rounds, warm)
        const link = `${`${megabits}`.padStart(5)} Mbit/s  delay ${`${delayMs}`.padStart(3)}  limit ${limitMs.toFixed().padStart(5)}`
        const baseline = glooMs ? `  gloo ${glooMs.toFixed().padStart(5)}  ${(glooMs / ownMs).toFixed(3)} times Gloo's speed` : ''
        const line = `${link}  ${over.padEnd(8)} ${ownMs.toFixed().padStart(5)}${baseline}`
        console.log(values.json ? JSON.stringify({ ranks, bytes, megabits, delayMs, over, rounds, limitMs, ownMs, glooMs }) : line)
      }
    })
  }
}
