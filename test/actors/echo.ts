import { currentTurn } from '../../actors/calls/index.ts'
import { actor, type Handlers, processActor } from '../../actors/index.ts'

export type EchoCalls = {
  echo(text: string): string
  pid(argument: null): number
  crash(argument: null): never
  relay(text: string): string
  insist(key: string): string
  fail(argument: null): never
  hang(argument: null): never
  origin(argument: null): Origin
  loop(argument: null): string
}

/** The information that a turn has about the origin of its call. */
interface Origin {
  caller: string | undefined
  traceparent: string | undefined
}

type RelayCalls = {
  upper(text: string): string
  origin(argument: null): Origin
  back(argument: null): string
}

export const Echo = processActor<EchoCalls>('echo', {
  process: new URL('./echo-process.ts', import.meta.url),
  restart: { intensity: 5, window: 60_000, backoff: 1 }
})

export const Relay = actor<null, Handlers<null, RelayCalls>>('relay', {
  create: () => null,
  calls: {
    upper: (_, text) => text.toUpperCase(),
    origin: ({ caller }) => ({ caller, traceparent: currentTurn()?.trace?.traceparent }),
    back: context => context.at(Echo, 'e', { node: 'a' }).call('echo', 'once more')
  }
})
