import { type Address, formatAddress } from '../address.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import type { IncomingCall } from './incoming-call.ts'
import type { Router } from './router.ts'
import { ACTOR_PROTOCOL, decodeCall, failureReply, INPUT_PROTOCOL, type ReceivedCall, STREAM_PROTOCOL, valueReply } from './wire.ts'

export interface ServingInit {
  mesh: Pick<RuntimeMesh, 'handle' | 'handleStream'>
  router: Pick<Router, 'input' | 'pull'>
  /** Throws if the call is not allowed. */
  check(received: ReceivedCall): void
  /** Executes a call on this node. */
  callLocal(target: Address, call: IncomingCall, choice: number, pinned: boolean): Promise<unknown>
  subscribe(target: Address, event: string, signal: AbortSignal, choice: number, pinned: boolean): Promise<AsyncIterable<Uint8Array>>
  /** Returns the id of the actor's activation on this node, if it has one. */
  activationIdOf(name: string): string | undefined
}

/** Serves calls, streams and subscriptions from other nodes. @returns functions that unregister the handlers */
export function serveCalls(init: ServingInit): (() => void)[] {
  const { mesh, router } = init
  return [
    mesh.handle(ACTOR_PROTOCOL, (request, asked) =>
      answer(
        init,
        decodeCall(request, asked.from, () => asked.signal, asked.deadline ?? 30_000)
      )
    ),
    mesh.handleStream(STREAM_PROTOCOL, (request, { from, signal, deadline = Number.POSITIVE_INFINITY }) =>
      stream(
        init,
        decodeCall(request, from, () => signal, deadline)
      )
    ),
    mesh.handleStream(INPUT_PROTOCOL, (request, { from }) => router.input(new TextDecoder().decode(request.subarray(0, 200)), from))
  ]
}

async function answer({ router, check, callLocal, activationIdOf }: ServingInit, received: ReceivedCall): Promise<Uint8Array> {
  const { to, call, choice, pinned, input } = received
  // The caller's input stream is closed as soon as the call has a reply.
  const ended = input === '' ? undefined : new AbortController()
  let activationId = ''
  try {
    check(received)
    if (ended !== undefined) call.input = router.pull(call.from, input, AbortSignal.any([ended.signal, call.signal!()]))
    const value = callLocal(to, call, choice, pinned)
    activationId = activationIdOf(formatAddress(to)) ?? ''
    return valueReply((await value) as Uint8Array, activationId)
  } catch (error) {
    return failureReply(error, activationId)
  } finally {
    ended?.abort()
  }
}

async function* stream({ router, check, callLocal, subscribe }: ServingInit, received: ReceivedCall): AsyncGenerator<Uint8Array> {
  const { to, call, choice, pinned, event, input } = received
  let items: AsyncIterable<Uint8Array>
  try {
    check(received)
    const signal = call.signal!()
    if (event !== '') items = await subscribe(to, event, signal, choice, pinned)
    else {
      const given = input === '' ? {} : { input: router.pull(call.from, input, signal) }
      const result = (await callLocal(to, { ...call, ...given, streams: true }, choice, pinned)) as { stream: AsyncIterable<Uint8Array> }
      items = result.stream
    }
  } catch (error) {
    yield failureReply(error)
    return
  }
  yield valueReply(new Uint8Array(0), '')
  yield* items
}
