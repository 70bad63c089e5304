import { fork } from 'node:child_process'
import { writeFile } from 'node:fs/promises'
import { InvalidParametersError, UnreachableError } from '../../common/index.ts'
import { childArgs, processPort } from '../../system/ipc/index.ts'
import { blameActor } from '../activation/actor-errors.ts'
import type { IncomingCall, RuntimeContext } from '../activation/index.ts'
import { type Address, address, formatAddress } from '../address.ts'
import { type Callable, inTurn } from '../calls/index.ts'
import type { ActorType, Down } from '../definition.ts'
import { viewAsPayload } from '../payload.ts'
import { startOf } from '../program/program.mjs'
import type { ActorCall } from './messages.ts'
import { ProcessHost, type StartedProcess } from './process-host.ts'

export interface SpawnOptions {
  /** Added to the environment of the node, which the process inherits. */
  env?: Record<string, string>
  /** Called when the process exits without having been stopped. `final` is true if it will not be restarted. */
  onExit?(reason: string, final: boolean): void
}

export interface ProcessesInit extends RuntimeContext {
  callable: Callable
  /** Called when a process has exited or been stopped, so that its monitors can be notified. */
  ended(name: string, reason: string): void
}

/** Manages the process actors that this node's program has spawned. */
export class Processes {
  readonly #init: ProcessesInit
  readonly #hosts = new Map<string, ProcessHost>()

  constructor(init: ProcessesInit) {
    this.#init = init
  }

  /** @throws InvalidParametersError if the actor is already running or its type is not a `processActor` */
  spawn(type: ActorType<any>, key: string, argument: unknown, { env, onExit }: SpawnOptions, builtIn = false): ProcessHost {
    const { self, clock, logger, callable, actorLogger } = this.#init
    const target = address(type.name, key)
    const name = formatAddress(target)
    const { process: definition } = type
    if (definition === undefined) throw new InvalidParametersError(`${type.name} does not run in a process of its own`)
    if (this.#hosts.has(name)) throw new InvalidParametersError(`${name} already runs on this node`)
    const route = (call: ActorCall, { signal }: { signal: AbortSignal }) => {
      const { to, method, argument, deadline, idempotent, origin: { chain, trace } = {} } = call
      const run = () => callable.call(to, method, argument, { signal, deadline, idempotent, trace })
      if (chain === undefined) return run()
      return inTurn({ actor: name, epoch: 0, chain, deadline: performance.now() + deadline, trace, ended: false }, run)
    }
    const host = new ProcessHost({
      start: () => forked(definition.process, name, env),
      restart: definition.restart,
      actor: type.name,
      key,
      self,
      builtIn,
      argument: () => argument,
      clock,
      logger: actorLogger(target, logger.child(name)),
      handlers: { calls: { call: route } },
      onExit: (reason, final) => {
        this.#init.ended(name, reason)
        onExit?.(reason, final)
      }
    })
    this.#hosts.set(name, host)
    return host
  }

  /** Whether the actor is running on this node or waiting to be restarted. */
  runs(name: string): boolean {
    const phase = this.#hosts.get(name)?.phase
    return phase === 'running' || phase === 'waiting'
  }

  /** Handles the end of an actor that a process monitors. If the two are linked, the process is killed too. */
  down(name: string, down: Down): void {
    if (down.linked) this.#hosts.get(name)?.crash(`${formatAddress(down)}, which it is linked to, ended: ${down.reason}`)
  }

  /** Kills the actor's process as a crash would, so its restart policy applies. Returns false if it has no process on this node. */
  kill(name: string, reason: string): boolean {
    const host = this.#hosts.get(name)
    if (host?.pid === undefined) return false
    host.crash(reason)
    return true
  }

  async stop(name: string): Promise<void> {
    const host = this.#hosts.get(name)
    if (host === undefined) return
    this.#hosts.delete(name)
    this.#init.ended(name, 'it was stopped')
    await host.stop()
  }

  async call(target: Address, call: IncomingCall): Promise<unknown> {
    const host = this.#hosts.get(formatAddress(target))
    if (call.streams === true || call.input !== undefined) {
      throw new InvalidParametersError(`${formatAddress(target)} runs in its own process, which does not support streams`)
    }
    if (host === undefined) throw new UnreachableError(`${formatAddress(target)} does not run on this node`)
    const { deadline, caller, chain, trace } = call
    const value = await host.call(call.method, call.argument, call.from, { deadline, signal: call.signal?.() }, { caller, chain, trace })
    return call.reply === 'bytes' ? blameActor(() => viewAsPayload(value, `result of ${target.actor}.${call.method}`)) : value
  }

  async close(): Promise<void> {
    // Monitors are not notified here, because they detect that the node has gone.
    const hosts = [...this.#hosts.values()]
    this.#hosts.clear()
    await Promise.all(hosts.map(host => host.stop()))
  }
}

/** Runs a module in a child process that is connected by Node's IPC channel. */
function forked(module: URL, name: string, env: Record<string, string> | undefined): StartedProcess {
  const child = fork(startOf(module), [name], {
    execArgv: childArgs(),
    serialization: 'advanced',
    stdio: ['ignore', 'pipe', 'pipe', 'ipc'],
    env: { ...process.env, ...env }
  })
  // When the machine runs out of memory, Linux then kills the largest of these processes instead of the node. Other systems have no such file.
  writeFile(`/proc/${child.pid}/oom_score_adj`, '1000').catch(() => {})
  return { child, port: processPort(child) }
}
