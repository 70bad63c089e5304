import { AbortedError, InvalidParametersError, type Logger, UnreachableError } from '../../common/index.ts'
import { type Address, address } from '../address.ts'
import { type Callable, createHandle, type Handle, Moved } from '../calls/index.ts'
import type { ActorType, AnyDefinition, CallTable } from '../definition.ts'
import { Activation } from './activation.ts'
import { kindOf } from './activations.ts'

/** An actor in this process whose creator is responsible for ending it. */
export interface HostedActor<Calls extends CallTable> extends Handle<Calls> {
  end(): Promise<void>
}

/** Creates an activation that is not registered with any node. Only its creator can call it. */
export function activationOf(
  definition: AnyDefinition,
  target: Address,
  self: string,
  logger: Logger,
  callable: Callable,
  builtIn = false
): Activation {
  const { traits, behaviour } = kindOf(definition, false)
  return new Activation({
    address: target,
    traits: { ...traits, idle: Number.POSITIVE_INFINITY },
    logger,
    id: '',
    self,
    behaviour: services => behaviour({ ...services, logger, callable, devices: [], builtIn })
  })
}

/**
 * Activates an actor in this process and returns a handle to it. The actor has its own mailbox and turns, but other processes cannot
 * reach it. Values are passed by reference, not copied.
 *
 * @throws InvalidParametersError if the type is a process actor
 */
export function host<Calls extends CallTable>(type: ActorType<Calls>, key: string, self: string, logger: Logger): HostedActor<Calls> {
  if (type.definition === undefined) throw new InvalidParametersError(`${type.name} runs in a process of its own: spawn it`)
  const ended = new AbortController()
  const unreachable = () => {
    throw new UnreachableError(`${type.name}/${key} is hosted in its own process only and supports no streams or subscriptions`)
  }
  const callable: Callable = {
    call: async (_, method, argument, options) => {
      if (options?.signal?.aborted) throw new AbortedError(`the call to ${type.name}/${key}.${method} was cancelled`)
      const signal = AbortSignal.any([ended.signal, ...(options?.signal === undefined ? [] : [options.signal])])
      const deadline = options?.deadline ?? Number.POSITIVE_INFINITY
      try {
        return await activation.call({
          method,
          argument,
          from: self,
          signal: () => signal,
          deadline,
          reply: 'as-is',
          input: options?.input
        })
      } catch (error) {
        throw error instanceof Moved ? new AbortedError(`${type.name}/${key} has ended`) : error
      }
    },
    stream: unreachable,
    subscribe: unreachable
  }
  const activation = activationOf(type.definition, address(type.name, key), self, logger, callable, true)
  const handle = createHandle(callable, type, key)
  return Object.assign(handle, {
    end: async () => {
      ended.abort(new AbortedError(`${type.name}/${key} has ended`))
      await activation.end()
    }
  })
}
