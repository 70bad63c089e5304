import { UnreachableError } from '../../../common/index.ts'

/** The first byte of each message on a stream's channel. */
export const [INLINE, ANNOUNCEMENT, CREDIT, NOTE, SUMS, AGREEMENT] = [0, 1, 2, 3, 4, 5]

/** The local end of a stream. */
export interface PythonEnd {
  /** The name of its Unix socket. */
  socket: string
  /** What Python gets before the peer's bytes. */
  first?: Uint8Array
  /** A script and its trainer have a second connection for the sums of batch normalization, which Python expects directly after the first. */
  hasSums?: boolean
}

/** What a carrier needs of its stream. */
export interface StreamControl {
  message(type: number, body?: Uint8Array): void
  end(reason: Error): void
  /** It is aborted when the stream has ended. */
  signal: AbortSignal
}

/** Moves a stream's bytes until that ends. */
export interface Carrier {
  /** Returns whether Python has sent anything since the last call, or could not because the peer takes nothing. */
  wasActive(): boolean
}

export const closedByPython = (): Error => new UnreachableError('its Python process has closed the connection')
