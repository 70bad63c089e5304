// The hosts of a chaos run, the processes on them, and the folder for its logs and results.
import { type ChildProcess, execFileSync, spawn } from 'node:child_process'
import { appendFileSync, closeSync, mkdirSync, mkdtempSync, openSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { type Host, Network } from '../hosts/index.ts'

export class Testbed {
  /** The folder for logs and results. */
  readonly out: string
  /** A folder that is deleted at the end. */
  readonly scratch = mkdtempSync(join(tmpdir(), 'gradmesh-chaos-'))
  readonly network: Network
  readonly #cleanUps: (() => void)[] = []
  /** What to save after a failure, by file name. */
  readonly diagnostics = new Map<string, (signal: AbortSignal) => Promise<unknown>>()
  readonly #started = performance.now()
  readonly #results: Record<string, unknown> = {}
  readonly #failure = Promise.withResolvers<never>()
  /** Rejects when something in the background has failed, such as a node that has crashed. */
  readonly failed = this.#failure.promise

  constructor(out: string) {
    this.out = out
    mkdirSync(out, { recursive: true })
    this.teardown(() => rmSync(this.scratch, { recursive: true, force: true, maxRetries: 10 }))
    this.network = new Network(this, { sharedDisk: true })
  }

  addHost(name: string): Host {
    const host = this.network.addHost(name)
    deleteDefaultRoute(host)
    this.teardown(() => host.signal('SIGKILL'))
    return host
  }

  /** Moves a host to its other address, which differs by 100 in the last part. */
  renumber(host: Host): void {
    const address = host.address.replace(/\d+$/, last => String((Number(last) + 100) % 200))
    host.renumber(address)
    deleteDefaultRoute(host)
  }

  /** Mounts a small disk of its own, and returns its folder. */
  addDisk(name: string, megabytes: number): string {
    const folder = join(this.scratch, name)
    mkdirSync(folder)
    execFileSync('mount', ['-t', 'tmpfs', '-o', `size=${megabytes}m,mode=700`, 'tmpfs', folder])
    this.teardown(() => execFileSync('umount', ['--lazy', folder]))
    return folder
  }

  /** Starts a program on a host, and appends its output to the host's log. */
  spawn(host: Host, command: string[], env: Record<string, string> = {}): ChildProcess {
    const log = openSync(join(this.out, `${host.name}.log`), 'a')
    const [program, ...args] = [...host.enter, ...command]
    const child = spawn(program!, args, { stdio: ['ignore', log, log], env: { ...process.env, NO_COLOR: '1', ...env } })
    closeSync(log)
    return child
  }

  /** Returns the seconds since the run began. */
  now(): number {
    return (performance.now() - this.#started) / 1000
  }

  async sleepUntil(seconds: number): Promise<void> {
    await sleep(Math.max(0, seconds - this.now()) * 1000)
  }

  /** Prints a line, and appends it to `run.log` with the time of day, which the nodes' logs also have. */
  log(message: string): void {
    const line = `${this.now().toFixed(1).padStart(7)} s  ${message}`
    console.log(line)
    appendFileSync(join(this.out, 'run.log'), `${new Date().toISOString()} ${line}\n`)
  }

  /** Adds to `results.json`, so that an interrupted run leaves what it has measured. */
  record(results: Record<string, unknown>): void {
    writeFileSync(join(this.out, 'results.json'), `${JSON.stringify(Object.assign(this.#results, results), null, 2)}\n`)
  }

  async saveDiagnostics(): Promise<void> {
    const saving = [...this.diagnostics].map(async ([name, read]) => {
      const content = await read(AbortSignal.timeout(20_000)).catch((error: Error) => ({ unavailable: error.message }))
      writeFileSync(join(this.out, name), JSON.stringify(content, null, 1))
    })
    await Promise.all(saving)
  }

  fail(error: unknown): void {
    this.#failure.reject(error)
  }

  teardown(cleanUp: () => void): void {
    this.#cleanUps.push(cleanUp)
  }

  /** Ends all processes and removes the hosts and disks. It is synchronous, so that it can run when this process exits. */
  close(): void {
    for (const cleanUp of this.#cleanUps.splice(0).reverse()) {
      try {
        cleanUp()
      } catch (error) {
        console.error(`could not clean up: ${(error as Error).message}`)
      }
    }
  }
}

/** Without a default route, a DNS query fails at once and does not wait for a server that the network lacks. */
function deleteDefaultRoute(host: Host): void {
  execFileSync('ip', ['-n', host.namespace, 'route', 'delete', 'default'])
}
