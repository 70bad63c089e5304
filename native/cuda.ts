import { execFile } from 'node:child_process'
import { promisify } from 'node:util'
import { GradmeshError } from '../common/index.ts'
import { loadPart } from './addon.ts'
import { artifactOf } from './artifact.mjs'

const PRINT_UUIDS = `
  try {
    console.log(JSON.stringify(require(process.argv[1]).deviceUuids()?.map(uuid => uuid.toString('hex')) ?? null))
  } catch (error) {
    console.error(error.message)
    process.exitCode = 1
  }`

/**
 * Asks CUDA which devices a value of CUDA_VISIBLE_DEVICES selects. The question is asked in a child process, because CUDA reads the
 * variable only once per process, and because a driver may hang or crash.
 *
 * @param options.timeout - in milliseconds
 * @returns the UUIDs as 32 hexadecimal digits each, in CUDA's order, or undefined if the CUDA driver is not installed
 * @throws GradmeshError if the addon is missing or the driver fails
 */
export async function cudaDeviceUuids(
  visible: string,
  options: { signal?: AbortSignal | undefined; timeout: number }
): Promise<string[] | undefined> {
  const { problem } = loadPart('cuda')
  if (problem !== undefined) throw new GradmeshError(`the native addon is not available: ${problem}`)
  const args = ['--input-type=commonjs', '--eval', PRINT_UUIDS, artifactOf('cuda')]
  const env = { ...process.env, CUDA_VISIBLE_DEVICES: visible }
  try {
    const { stdout } = await promisify(execFile)(process.execPath, args, { ...options, env, killSignal: 'SIGKILL' })
    return (JSON.parse(stdout) as string[] | null) ?? undefined
  } catch (error) {
    const { stderr } = error as { stderr?: string }
    throw new GradmeshError(stderr?.trim().split('\n').at(-1) || 'the CUDA driver crashed or did not answer in time', { cause: error })
  }
}
