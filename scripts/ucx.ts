import { type SpawnOptions, spawn } from 'node:child_process'
import { once } from 'node:events'

/** UCX 1.13's TCP connector sometimes aborts the process with this assertion when a connection is closed immediately. */
const ASSERTION = 'tcp_sockcm_ep.c:'

/**
 * Runs a program that may use UCX over TCP. A run that UCX's own assertion aborts is inconclusive, so it is retried, at most four times.
 *
 * @returns its exit code, or the signal that ended it
 */
export async function runDespiteUcx(command: string, args: string[], options: SpawnOptions = {}): Promise<number | string> {
  for (let attempt = 1; ; attempt++) {
    const child = spawn(command, args, { ...options, stdio: ['inherit', 'pipe', 'pipe'] })
    let said = ''
    const show = (to: NodeJS.WriteStream) => (piece: Buffer) => {
      said = (said + piece).slice(-100_000)
      to.write(piece)
    }
    child.stdout!.on('data', show(process.stdout))
    child.stderr!.on('data', show(process.stderr))
    const [code, signal] = await once(child, 'close')
    if (code === 0 || !said.includes(ASSERTION) || attempt === 5) return code ?? signal
    console.log('an assertion inside UCX aborted the program; retrying')
  }
}
