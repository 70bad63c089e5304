import { MalformedError } from '../../common/index.ts'
import { isPlain } from '../values.ts'
import { checkTrace, type TraceHeaders } from './trace.ts'

/** An event as it is sent: its value, and the W3C trace context in which it was emitted, if there was one. */
export interface Emitted<T = unknown> {
  value: T
  trace?: TraceHeaders
}

/** The values of an actor's events. Only one reader may iterate it, with or without traces. Ending the iteration unsubscribes. */
export interface Subscription<T> extends AsyncIterable<T> {
  /** The same events with their trace contexts, which can be passed to `options.trace` or to OpenTelemetry's `propagation.extract`. */
  withTrace(): AsyncIterable<Emitted<T>>
}

/** @param events - unvalidated events from the actor's node; a malformed one ends the subscription with MalformedError */
export function subscription(events: AsyncIterable<unknown>): Subscription<unknown> {
  return { ...mapped(events, event => checkEmitted(event).value), withTrace: () => mapped(events, checkEmitted) }
}

function checkEmitted(event: unknown): Emitted {
  if (!isPlain(event) || !('value' in event)) throw new MalformedError('received an event without a value: update gradmesh on all nodes')
  const { traceparent, tracestate = '' } = isPlain(event['trace']) ? event['trace'] : {}
  const trace = typeof traceparent === 'string' && typeof tracestate === 'string' ? checkTrace(traceparent, tracestate) : undefined
  return { value: event['value'], ...(trace && { trace }) }
}

/** This is not a generator, because a generator's `return()` would wait for an event that may never arrive. */
function mapped<T>(events: AsyncIterable<unknown>, map: (event: unknown) => T): AsyncIterable<T> {
  return {
    [Symbol.asyncIterator]() {
      const iterator = events[Symbol.asyncIterator]()
      const end = async () => {
        await iterator.return?.()
        return { done: true as const, value: undefined }
      }
      const next = async (): Promise<IteratorResult<T>> => {
        const result = await iterator.next()
        try {
          return result.done ? result : { done: false, value: map(result.value) }
        } catch (error) {
          await end()
          throw error
        }
      }
      return { next, return: end }
    }
  }
}
