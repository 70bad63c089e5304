import { context, propagation, SpanKind, SpanStatusCode, trace } from '@opentelemetry/api'

/** The W3C trace context that is sent with a message. */
export interface TraceHeaders {
  traceparent: string
  tracestate?: string
}

const MAX_HEADER = 512
const TRACEPARENT_PATTERN = /^[\da-f]{2}-[\da-f]{32}-[\da-f]{16}-[\da-f]{2}$/

/**
 * Returns the trace context for an outgoing message: the active context of the program's OpenTelemetry SDK, or else the context that the
 * current turn inherited. Nodes without an SDK therefore still propagate a trace that a caller started.
 */
export function outgoingTrace(inherited: TraceHeaders | undefined): TraceHeaders | undefined {
  const carrier: Record<string, string> = {}
  propagation.inject(context.active(), carrier)
  const { traceparent, tracestate } = carrier
  if (traceparent === undefined) return inherited
  return tracestate ? { traceparent, tracestate } : { traceparent }
}

/** Validates trace headers from a peer. A malformed `traceparent` gives undefined, and an oversized `tracestate` is dropped. */
export function checkTrace(traceparent: string, tracestate: string): TraceHeaders | undefined {
  if (!TRACEPARENT_PATTERN.test(traceparent)) return undefined
  return tracestate !== '' && tracestate.length <= MAX_HEADER ? { traceparent, tracestate } : { traceparent }
}

/** Runs a turn inside a span whose parent is the caller's, when the program has registered an SDK. */
export function traced<T>(name: string, headers: TraceHeaders | undefined, run: () => Promise<T>): Promise<T> {
  if (headers === undefined) return run()
  const parent = propagation.extract(context.active(), headers)
  return trace.getTracer('gradmesh').startActiveSpan(name, { kind: SpanKind.SERVER }, parent, async span => {
    try {
      return await run()
    } catch (error) {
      span.setStatus({ code: SpanStatusCode.ERROR, message: error instanceof Error ? error.message : String(error) })
      throw error
    } finally {
      span.end()
    }
  })
}
