import { AdmissionError } from '../../common/index.ts'

/** A node was refused because another running process has its identity. */
export class DuplicateError extends AdmissionError {
  /** When the other process started, in milliseconds since 1970. */
  readonly otherStarted: number
  /** Whether this node is the one that was refused. */
  readonly isOwn: boolean

  constructor(message: string, otherStarted: number, isOwn: boolean) {
    super(message)
    this.otherStarted = otherStarted
    this.isOwn = isOwn
  }
}
