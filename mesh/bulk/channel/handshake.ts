import { type GradmeshError, MalformedError, UnreachableError } from '../../../common/index.ts'
import { FrameType } from './frames.ts'
import type { WireSink } from './wire.ts'

/** The outcomes of a handshake. Each is called synchronously, so that the callee can replace the wire's sink before the next frame. */
export interface HandshakeEvents {
  hello?(attempt: number): void
  accept?(staleUpTo: number): void
  refuse?(reason: number): void
  end(error: GradmeshError): void
}

/** Receives a wire's frames until it is accepted or refused. Anything other than one handshake frame is a protocol violation. */
export function handshakeSink(peer: string, events: HandshakeEvents): WireSink {
  const unexpected = () => new MalformedError(`bulk: ${peer} sent an unexpected frame before the channel was accepted`)
  let handshakeSeen = false
  return {
    frame(type, handle, value) {
      if (handshakeSeen) throw unexpected()
      handshakeSeen = true
      if (type === FrameType.hello && events.hello) events.hello(value)
      else if (type === FrameType.accept && events.accept) events.accept(value)
      else if (type === FrameType.refuse && events.refuse) events.refuse(handle)
      else throw unexpected()
    },
    chunkStart() {
      throw unexpected()
    },
    chunkBytes() {},
    chunkEnd() {},
    end(error) {
      events.end((error as GradmeshError | undefined) ?? new UnreachableError(`bulk: ${peer} closed the stream without accepting it`))
    }
  }
}
