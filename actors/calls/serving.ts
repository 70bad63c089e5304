import { OutcomeUnknownError, TooLargeError } from '../../common/index.ts'
import { formatAddress } from '../address.ts'
import { LargePayload, type Payload } from '../payload.ts'
import type { ArrayTransfers, SentPayload } from './array-transfers.ts'
import { ActorReply } from './messages.ts'
import type { RouterInit } from './router-init.ts'
import type { Streams } from './streams.ts'
import { ACTOR_PROTOCOL, decodeCall, failureReply, INPUT_PROTOCOL, type ReceivedCall, STREAM_PROTOCOL } from './wire.ts'

export interface ServingInit extends Pick<RouterInit, 'mesh' | 'transfers' | 'callLocal' | 'subscribeLocal'> {
  streams: Streams
  /** Throws if the call is not allowed. */
  check(received: ReceivedCall): void
  /** Returns the id of the actor's activation on this node, if it has one. */
  activationIdOf(name: string): string | undefined
}

/** Serves calls, streams and subscriptions from other nodes. @returns functions that unregister the handlers */
export function serveCalls(init: ServingInit): (() => void)[] {
  const { mesh, streams, transfers } = init
  return [
    mesh.handle(ACTOR_PROTOCOL, (request, asked) => {
      const received = decodeCall(request, asked.from, () => asked.signal, asked.deadline ?? 30_000, transfers)
      const reply = answer(init, received)
      return received.arrayBytes === 0 ? reply : transfers.hold(received.arrayBytes, reply)
    }),
    mesh.handleStream(STREAM_PROTOCOL, (request, { from, signal, deadline = Number.POSITIVE_INFINITY }) => {
      const received = decodeCall(request, from, () => signal, deadline, transfers)
      return stream(init, received)
    }),
    mesh.handleStream(INPUT_PROTOCOL, (request, { from }) => streams.input(new TextDecoder().decode(request.subarray(0, 200)), from))
  ]
}

async function answer({ streams, transfers, check, callLocal, activationIdOf }: ServingInit, received: ReceivedCall): Promise<Uint8Array> {
  const { to, call, choice, pinned, input } = received
  // The caller's input stream is closed as soon as the call has a reply.
  const ended = input === '' ? undefined : new AbortController()
  let activationId = ''
  try {
    check(received)
    if (ended !== undefined) call.input = streams.pull(call.from, input, AbortSignal.any([ended.signal, call.signal!()]))
    const value = callLocal(to, call, choice, pinned)
    activationId = activationIdOf(formatAddress(to)) ?? ''
    const result = (await value) as Payload
    const { body, arrays } = result instanceof LargePayload ? await sendResult(transfers, received, result) : { body: result, arrays: '' }
    return ActorReply.encode({ value: body, arrays, activation: activationId })
  } catch (error) {
    return failureReply(error, activationId)
  } finally {
    ended?.abort()
  }
}

async function sendResult(transfers: ArrayTransfers, { to, call }: ReceivedCall, result: LargePayload): Promise<SentPayload> {
  try {
    // The caller cancels its request at its own deadline.
    const sent = await transfers.send(call.from, result, { what: 'result', deadline: Infinity, signal: call.signal!() })
    transfers.recycle(result)
    return sent
  } catch (error) {
    const message = `${formatAddress(to)} has executed ${call.method}, but ${(error as Error).message}`
    throw error instanceof TooLargeError ? new TooLargeError(message) : new OutcomeUnknownError(message)
  }
}

async function* stream({ streams, check, callLocal, subscribeLocal }: ServingInit, received: ReceivedCall): AsyncGenerator<Uint8Array> {
  const { to, call, choice, pinned, event, input } = received
  let items: AsyncIterable<Uint8Array>
  try {
    check(received)
    const signal = call.signal!()
    if (event !== '') items = await subscribeLocal(to, event, signal, choice, pinned)
    else {
      const given = input === '' ? {} : { input: streams.pull(call.from, input, signal) }
      const result = (await callLocal(to, { ...call, ...given, streams: true }, choice, pinned)) as { stream: AsyncIterable<Uint8Array> }
      items = result.stream
    }
  } catch (error) {
    yield failureReply(error)
    return
  }
  yield ActorReply.encode({})
  yield* items
}
