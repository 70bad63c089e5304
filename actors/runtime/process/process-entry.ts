import module from 'node:module'
import process from 'node:process'
import { CrashedError, silentLogger, UnreachableError } from '../../../common/index.ts'
import { type Activation, activationOf } from '../activation/index.ts'
import {
  type Callable,
  type CallOptions,
  createHandle,
  currentTurn,
  type Handle,
  type HandleOptions,
  Moved,
  outgoingTrace
} from '../calls/index.ts'
import type { ActorType, AnyDefinition, CallTable } from '../definition.ts'
import { channelPort, IpcPeer, type Origin } from './ipc.ts'

/** The context that {@link serve} passes to an actor's process. */
export interface ProcessContext<Init> {
  key: string
  /** Peer id of the node that supervises this process. */
  self: string
  argument: Init
  /** Returns a handle to any actor of the mesh. Calls go through the supervising node. */
  at<Calls extends CallTable>(type: ActorType<Calls>, key: string, options?: HandleOptions): Handle<Calls>
}

/**
 * Runs an actor in this process, which a node has forked for it. The process exits within milliseconds of its node, because nothing else
 * would stop it.
 *
 * @param define - creates the actor's definition from the context that the node passes
 */
export function serve<Init>(define: (context: ProcessContext<Init>) => AnyDefinition | Promise<AnyDefinition>): void {
  if (process.send === undefined)
    throw new Error('this module is the process of an actor and cannot run directly; start it with node.spawn()')
  // SIGKILL, because process.exit() waits for a worker inside a native call, which may take seconds.
  process.on('disconnect', () => process.kill(process.pid, 'SIGKILL'))
  // Ctrl-C, a closed terminal and a stopping service signal the whole process group. Only the node should react.
  for (const signal of ['SIGINT', 'SIGHUP', 'SIGTERM'] as const) process.on(signal, () => {})
  let activation: Promise<Activation> | undefined
  const port = channelPort(process as any)
  const peer = new IpcPeer(port, async (call, signal) => {
    if (activation === undefined) throw new Error('called before init')
    const { method, argument, from, deadline, origin } = call
    try {
      const active = await activation
      // A process that was scheduled late may read a call together with its cancellation.
      signal.throwIfAborted()
      return await active.call({ method, argument, from, signal: () => signal, deadline, reply: 'as-is', ...origin })
    } catch (error) {
      throw error instanceof Moved ? new CrashedError('the actor of this process has ended') : error
    }
  })
  port.listen(message => {
    if (message.type !== 'init') return peer.receive(message)
    const { actor, key, self } = message
    const callable: Callable = {
      call: async (to, method, argument, options) =>
        options?.input === undefined ? await peer.call(to, method, argument, self, options, originOf(options)) : unreachable(),
      stream: unreachable,
      subscribe: unreachable
    }
    activation = Promise.resolve(
      define({ key, self, argument: message.argument as Init, at: (type, k, options) => createHandle(callable, type, k, options) })
    ).then(definition => activationOf(definition, { actor, key }, self, silentLogger, callable))
    activation.then(
      () => {
        peer.send({ type: 'ready' })
        // Node.js writes the compile cache on exit, but this process is usually killed, so write it now.
        setImmediate(() => module.flushCompileCache())
      },
      error => {
        console.error(error instanceof Error ? error.message : error)
        process.exit(1)
      }
    )
  })
}

function originOf(options: CallOptions | undefined): Origin {
  const scope = currentTurn()
  const trace = options?.trace ?? outgoingTrace(scope?.trace)
  return { ...(scope && { chain: scope.chain }), ...(trace && { trace }) }
}

function unreachable(): never {
  throw new UnreachableError('an actor in its own process can call other actors, but cannot use streams or subscriptions')
}
