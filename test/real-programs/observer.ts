// The other side of python/sitecustomize.py.
import { chmodSync, rmSync } from 'node:fs'
import { createServer } from 'node:net'
import { createInterface } from 'node:readline'

export interface Step {
  /** Whether the process has run a backward pass for this step. */
  hasComputed: boolean
  /** The Euclidean distance of the parameters from their initial values. */
  distance: number
}

/** Collects the steps that are reported to a socket. The program waits while `onStep` runs. */
export function observe(path: string, onStep?: (count: number) => void): { steps: Step[]; close(): void } {
  const steps: Step[] = []
  rmSync(path, { force: true })
  const server = createServer(socket => {
    const lines = createInterface(socket)
    lines.once('line', line => {
      steps.push(JSON.parse(line))
      onStep?.(steps.length)
      socket.end()
    })
    // The program's host may lose power meanwhile.
    for (const source of [socket, lines]) source.on('error', () => socket.destroy())
  }).listen(path, () => chmodSync(path, 0o666))
  return { steps, close: () => server.close() }
}
