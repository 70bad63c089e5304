import process from 'node:process'
import { CrashedError, silentLogger, UnreachableError } from '../../common/index.ts'
import { connectToParent, ignoreGroupSignals } from '../../system/ipc/index.ts'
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
import { type ActorCall, type ActorProcess, CALL_LIMITS, callActor, type Origin, type ProcessInit, type Supervisor } from './messages.ts'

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
  ignoreGroupSignals()
  let activation: Promise<Activation> | undefined
  const node = connectToParent<Supervisor, ActorProcess>({ calls: { call }, notices: { init } }, CALL_LIMITS)

  async function call({ method, argument, from, deadline, origin }: ActorCall, { signal }: { signal: AbortSignal }): Promise<unknown> {
    if (activation === undefined) throw new Error('called before init')
    try {
      const active = await activation
      // A process that was scheduled late may read a call together with its cancellation.
      signal.throwIfAborted()
      return await active.call({ method, argument, from, signal: () => signal, deadline, reply: 'as-is', ...origin })
    } catch (error) {
      throw error instanceof Moved ? new CrashedError('the actor of this process has ended') : error
    }
  }

  function init({ actor, key, self, argument, builtIn }: ProcessInit): void {
    const callable: Callable = {
      call: async (to, method, argument, options) => {
        if (options?.input !== undefined) unreachable()
        return await callActor(node, { to, method, argument, from: self, origin: originOf(options) }, options)
      },
      stream: unreachable,
      subscribe: unreachable
    }
    activation = Promise.resolve(
      define({ key, self, argument: argument as Init, at: (type, k, options) => createHandle(callable, type, k, options) })
    ).then(definition => activationOf(definition, { actor, key }, self, silentLogger, callable, builtIn))
    activation.then(
      () => node.notify('ready', undefined),
      error => {
        console.error(error instanceof Error ? error.message : error)
        process.exit(1)
      }
    )
  }
}

function originOf(options: CallOptions | undefined): Origin {
  const scope = currentTurn()
  return { chain: scope?.chain, trace: options?.trace ?? outgoingTrace(scope?.trace) }
}

function unreachable(): never {
  throw new UnreachableError('an actor in its own process can call other actors, but cannot use streams or subscriptions')
}
