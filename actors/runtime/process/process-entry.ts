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

/** What the process of an actor knows of the world around it. */
export interface ProcessContext<Init> {
  key: string
  /** Peer id of the node that supervises this process. */
  self: string
  argument: Init
  /** Handle of any actor of the mesh; calls go through the supervising node. */
  at<Calls extends CallTable>(type: ActorType<Calls>, key: string, options?: HandleOptions): Handle<Calls>
}

/**
 * Turns this process into the actor that its node forked it for. The process ends within milliseconds of its node: without a
 * supervisor nobody would stop it.
 *
 * @param define - makes the actor's behaviour from what the node passed on
 */
export function serve<Init>(define: (context: ProcessContext<Init>) => AnyDefinition | Promise<AnyDefinition>): void {
  if (process.send === undefined) throw new Error('this module is the process of an actor: a node starts it')
  // SIGKILL, because process.exit() waits for a worker inside a native call, which may take seconds.
  process.on('disconnect', () => process.kill(process.pid, 'SIGKILL'))
  // A terminal's Ctrl-C or its end, and a service's stop, reach the whole process group; the node decides what they mean.
  for (const signal of ['SIGINT', 'SIGHUP', 'SIGTERM'] as const) process.on(signal, () => {})
  let activation: Promise<Activation> | undefined
  const port = channelPort(process as any)
  const peer = new IpcPeer(port, async (call, signal) => {
    if (activation === undefined) throw new Error('called before init')
    const { method, argument, from, deadline, origin } = call
    try {
      const active = await activation
      // A process that was slow to run reads a call together with its cancellation.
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
        // What was compiled is kept now: this process is usually killed, and would not come to it at its end.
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
  throw new UnreachableError('a process of its own calls actors, and neither streams nor subscribes')
}
