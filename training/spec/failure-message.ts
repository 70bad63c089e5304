/**
 * The message of a failed job: the cause, followed by advice on how to resume. Nodes write it and commands read it, so both sides are here.
 */
import { loopOf } from './loop-owner.ts'

const DIVERGED = 'training diverged'
const OUT_OF_MEMORY = 'the device ran out of memory'
/** python/gradmesh_engine/errors.py adds the same words. */
const FULL_DISK = '; a file system of this machine is full'
/** python/gradmesh_engine/differences.py adds the same words. */
const ACCEPT = "; to accept another result than plain Python's, pass --accept-differences"
const ADVICE = '; the last good checkpoint is '

/** The cause of a job whose training diverged. */
export function divergenceMessage(
  step: number,
  finding: string,
  advice = 'lower --lr, or check the data for NaN and infinite values'
): string {
  return `${DIVERGED} at step ${step}: ${finding}; ${advice}`
}

/** Whether the message of a failed job says that its training diverged. */
export function isDivergence(message: string | undefined): boolean {
  return message?.startsWith(`${DIVERGED} at step `) ?? false
}

/** The message of an engine whose GPU is full. @param during - what the engine was computing, such as `on a training batch of 8 samples` */
export function outOfMemoryMessage(during: string): string {
  return `${OUT_OF_MEMORY} ${during}`
}

/** Whether an engine failed because its GPU is full. A lack of host memory does not count. */
export function isOutOfMemory(error: unknown): error is Error {
  return error instanceof Error && error.message.startsWith(OUT_OF_MEMORY)
}

/** Whether the user's Python code has raised an exception. */
export function isException({ message }: Error): boolean {
  return message.startsWith('Python raised ')
}

/** Whether that exception is one of a disk or a network. A wrong path raises a subclass of `OSError`, which has another name. */
export function isSystemException({ message }: Error): boolean {
  return /^Python raised (OSError|TimeoutError|Connection\w*Error): \[Errno /.test(message)
}

/** The message of a trainer that leaves its work to another machine, because its own has no room. */
export function fullDiskMessage(problem: string): string {
  return problem + FULL_DISK
}

export function blamesFullDisk({ message }: Error): boolean {
  return message.includes(FULL_DISK)
}

/** The cause of a job that stops because its result would not be that of plain Python. */
export function differenceMessage(difference: string): string {
  return difference + ACCEPT
}

/** The flags that a job needs to resume. One that diverged would diverge again at the same learning rate, which a script sets itself. */
export function resumeFlags(cause: string | undefined, spec: { lr: number; scriptArgs?: string[]; shareData?: boolean }): string {
  if (loopOf(spec).callsOptimizer) return cause?.includes(ACCEPT) ? ' --accept-differences' : ''
  return `${spec.shareData ? ' --share-data' : ''}${isDivergence(cause) ? ` --lr ${Number((spec.lr / 10).toPrecision(6))}` : ''}`
}

/** The advice with which python/gradmesh_engine/wording.py ends the refusal of a program, and the page that explains its port. */
const OTHER_COMMANDS = /(;|, or) use mesh python\b.*?(?:\((docs\/train\/\w+\.md)\))?$/

/** Whether a training job has refused a program that plain Python would run. */
export function isRefusedProgram(message: string | undefined): boolean {
  return OTHER_COMMANDS.test(message?.split('\n')[0] ?? '')
}

/**
 * Rewrites such a refusal for a command whose work `mesh python` cannot do.
 *
 * @param advice - a sentence that ends with the port. It is left out if the refusal has a remedy of its own.
 */
export function withPortAdvice(message: string, advice: string): string {
  if (!isRefusedProgram(message)) return message
  const [first] = message.split('\n')
  return first!.replace(OTHER_COMMANDS, (_, joint, page = 'docs/train/attach.md') =>
    joint === ';' || first!.includes(' ended without ') ? `; ${advice} (${page})` : ''
  )
}

/** The end of the error of a script that cannot continue its unfinished epoch. The command adds a checkpoint that is before it. */
export const UNDO_CHANGE = 'undo that change, or start a new run'

/** Adds the name of a checkpoint, and the command that resumes from it, to the cause of a failure. It replaces earlier advice. */
export function withResumeAdvice(cause: string, checkpoint: string, command: string): string {
  return `${causeOf(cause)}${ADVICE}${checkpoint}; resume from it with: ${command}`
}

/** The cause in the message of a failed job, without the advice that {@link withResumeAdvice} added. */
export function causeOf(message: string): string {
  const at = message.lastIndexOf(ADVICE)
  return at < 0 ? message : message.slice(0, at)
}
