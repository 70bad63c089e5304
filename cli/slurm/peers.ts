/**
 * How the nodes of a Slurm job find each other without a shared file system or multicast.
 *
 * The job's id selects a block of ports. The first tasks on each host listen on the first free port of that block, and every task dials the
 * whole block on the job's first hosts. One connection is enough, because members tell each other about the rest. Another allocation can
 * work out the same addresses from the job's id.
 */
import { execFile } from 'node:child_process'
import { lookup } from 'node:dns/promises'
import { promisify } from 'node:util'
import { InvalidParametersError } from '../../common/index.ts'

/** The blocks cover ports 20000 to 31999, below those that Linux assigns to outgoing connections. */
const FIRST_PORT = 20_000
const BLOCKS = 3000
const PORTS_PER_BLOCK = 4
const COMMAND_TIMEOUT_MS = 60_000

/** Returns the ports of a job. Jobs share ports only if their ids differ by a multiple of 3000. */
export function portsOf(job: number): number[] {
  return Array.from({ length: PORTS_PER_BLOCK }, (_, i) => FIRST_PORT + (job % BLOCKS) * PORTS_PER_BLOCK + i)
}

/** Returns the IPv4 address of a Slurm node. @throws Error if neither the resolver nor Slurm knows it */
export async function addressOf(host: string, env: NodeJS.ProcessEnv): Promise<string> {
  try {
    return (await lookup(host, 4)).address
  } catch (error) {
    // A node's name in Slurm need not be a host name. The controller is asked last, because all tasks of a job would ask it at once.
    const [, address] = /\bNodeAddr=(\S+)/.exec(await query('scontrol', ['show', 'node', host], env)) ?? []
    if (address === undefined) throw error
    return (await lookup(address, 4)).address
  }
}

/**
 * Looks up a running job.
 *
 * @param name - a job id, or an element of a job array such as `1234_5`, which has an id of its own
 * @throws InvalidParametersError if the job is not running
 */
export async function runningJob(name: string, env: NodeJS.ProcessEnv): Promise<{ job: number; hostList: string }> {
  const refuse = (reason: string) =>
    new InvalidParametersError(`--slurm-job ${name}: ${reason}; give the id of a job that squeue lists as running`)
  const listing = await query('squeue', ['--noheader', '--states=all', `--jobs=${name}`, '--format=%A %T %N'], env).catch(error => {
    throw refuse(error.message)
  })
  const lines = listing.split('\n').filter(line => line !== '')
  if (lines.length !== 1) throw refuse(`it names ${lines.length} jobs`)
  const [job, state, hostList] = lines[0].split(' ')
  if (state !== 'RUNNING') throw refuse(`the job is ${state.toLowerCase()}`)
  return { job: Number(job), hostList }
}

async function query(program: string, args: string[], env: NodeJS.ProcessEnv): Promise<string> {
  // Variables such as SQUEUE_PARTITION would filter the answer.
  const unfiltered = Object.fromEntries(Object.entries(env).filter(([name]) => !name.startsWith('SQUEUE_')))
  try {
    return (await promisify(execFile)(program, args, { env: unfiltered, timeout: COMMAND_TIMEOUT_MS })).stdout
  } catch (error) {
    const { code, killed, stdout, stderr } = error as { code?: string; killed?: boolean; stdout?: string; stderr?: string }
    const reason = code === 'ENOENT' ? 'it is not on the PATH' : killed ? 'it did not answer' : stderr || stdout || `code ${code}`
    throw new Error(`${program} failed (${reason.trim().split('\n')[0]})`, { cause: error })
  }
}
