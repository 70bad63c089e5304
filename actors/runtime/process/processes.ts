import { fork } from 'node:child_process'
import { type Clock, InvalidParametersError, type Logger, UnreachableError } from '../../../common/index.ts'
import type { IncomingCall } from '../activation/index.ts'
import { own } from '../activation/own-errors.ts'
import { type Address, address, formatAddress } from '../address.ts'
import { type Callable, inTurn } from '../calls/index.ts'
import type { ActorType, Down } from '../definition.ts'
import { startOf } from '../program/program.mjs'
import { encodeValue } from '../values.ts'
import { childArgs } from './child-args.ts'
import { channelPort } from './ipc.ts'
import { ProcessHost, type StartedProcess } from './process-host.ts'

export interface SpawnOptions {
  /** Added to the environment of the node, which the process inherits. */
  env?: Record<string, string>
  /** The process ended by itself; `final` when it is not started again. */
  onExit?(reason: string, final: boolean): void
}

export interface ProcessesInit {
  self: string
  clock: Clock
  logger: Logger
  callable: Callable
  /** Has what an actor logs kept, if it is to be. */
  heard(target: Address, logger: Logger): Logger
  /** One has ended, by itself or since it was told to: whoever monitors it is told. */
  ended(name: string, reason: string): void
}

/** The actors of this node's own program that live in a process each. */
export class Processes {
  readonly #init: ProcessesInit
  readonly #hosts = new Map<string, ProcessHost>()

  constructor(init: ProcessesInit) {
    this.#init = init
  }

  /** @throws InvalidParametersError when it already runs or the type has no process */
  spawn(type: ActorType<any>, key: string, argument: unknown, { env, onExit }: SpawnOptions): ProcessHost {
    const { self, clock, logger, callable, heard } = this.#init
    const target = address(type.name, key)
    const name = formatAddress(target)
    const { process: definition } = type
    if (definition === undefined) throw new InvalidParametersError(`${type.name} does not run in a process of its own`)
    if (this.#hosts.has(name)) throw new InvalidParametersError(`${name} already runs here`)
    const host = new ProcessHost({
      start: () => forked(definition.process, name, env),
      restart: definition.restart,
      actor: type.name,
      key,
      self,
      argument: () => argument,
      clock,
      logger: heard(target, logger.child(name)),
      route: ({ to, method, argument, deadline, origin: { chain, trace } = {} }, signal) => {
        const run = () => callable.call(to, method, argument, { signal, deadline, ...(trace && { trace }) })
        if (chain === undefined) return run()
        return inTurn({ actor: name, epoch: 0, chain, deadline: performance.now() + deadline, trace, ended: false }, run)
      },
      onExit: (reason, final) => {
        this.#init.ended(name, reason)
        onExit?.(reason, final)
      }
    })
    this.#hosts.set(name, host)
    return host
  }

  /** Whether it runs here, or is started again soon. */
  runs(name: string): boolean {
    const phase = this.#hosts.get(name)?.phase
    return phase === 'running' || phase === 'waiting'
  }

  /** One that a process monitors is gone: a link ends the process, too. */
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
      throw new InvalidParametersError(`${formatAddress(target)} is a process of its own, which takes and gives values, not streams`)
    }
    if (host === undefined) throw new UnreachableError(`${formatAddress(target)} does not run on this node`)
    const { deadline, caller, chain, trace } = call
    const options = call.signal === undefined ? { deadline } : { deadline, signal: call.signal() }
    const origin = { ...(caller && { caller }), ...(chain && { chain }), ...(trace && { trace }) }
    const value = await host.call(call.method, call.argument, call.from, options, origin)
    return call.reply === 'bytes' ? own(() => encodeValue(value, `result of ${target.actor}.${call.method}`)) : value
  }

  async close(): Promise<void> {
    // Whoever monitors one sees that its node is gone.
    const hosts = [...this.#hosts.values()]
    this.#hosts.clear()
    await Promise.all(hosts.map(host => host.stop()))
  }
}

/** A module of this package in a process of its own, with Node's own channel to it. */
function forked(module: URL, name: string, env: Record<string, string> | undefined): StartedProcess {
  const execArgv = childArgs()
  const child = fork(startOf(module), [name], {
    ...(execArgv && { execArgv }),
    serialization: 'advanced',
    stdio: ['ignore', 'pipe', 'pipe', 'ipc'],
    env: { ...process.env, ...env }
  })
  return { child, port: channelPort(child) }
}
