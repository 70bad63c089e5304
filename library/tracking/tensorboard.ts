import { closeSync, ftruncateSync, mkdirSync, openSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { type Decoded, double, float, message, optional, repeated, string, uint32, uint64 } from '../../common/protobuf/index.ts'
import { checksum } from '../../native/kernels/checksum.ts'
import type { JobEvent } from '../../node/service-types.ts'
import { ScalarCombiner } from './scalars.ts'

/** The folder of the event files within a run folder. */
export const TENSORBOARD = 'tensorboard'

// The parts of TensorBoard's messages that a run needs.
const Value = message({ tag: optional(1, string), simpleValue: optional(2, float) })
const Event = message({
  wallTime: optional(1, double),
  step: optional(2, uint64),
  fileVersion: optional(3, string),
  summary: optional(5, message({ value: repeated(1, Value, Number.POSITIVE_INFINITY) })),
  sessionLog: optional(7, message({ status: optional(1, uint32) }))
})
const SESSION_START = 1

/**
 * Writes the metrics of one job to a TensorBoard event file, which is created with the first value. Each job of a resumed run has its own
 * file, and TensorBoard joins them in the order of their names. A job that is written again replaces its earlier file.
 */
export class TensorBoardWriter {
  readonly #folder: string
  readonly #combiner = new ScalarCombiner()
  #file: number | undefined
  #bytes = 0
  #started = false

  /** @param run - the run folder */
  constructor(run: string) {
    this.#folder = join(run, TENSORBOARD)
  }

  /** Takes the job's next event. @throws the file system's error if the file cannot be written */
  record(event: JobEvent): void {
    if (event.type === 'log') return
    for (const { step, time, values } of this.#combiner.add(event)) {
      const file = this.#file ?? this.#create(event.job, time)
      const events: Decoded<typeof Event>[] = this.#bytes === 0 ? [{ step: 0, fileVersion: 'brain.Event:2' }] : []
      // This marker makes TensorBoard discard the steps that an earlier job trained after the checkpoint that this job resumes from.
      const starts = !this.#started && values.some(([name]) => name === 'train/loss')
      if (starts) events.push({ step, sessionLog: { status: SESSION_START } })
      events.push({ step, summary: { value: values.map(([tag, value]) => ({ tag, simpleValue: Math.fround(value) })) } })
      this.#append(file, Buffer.concat(events.map(fields => frame(Event.encode({ wallTime: time / 1000, ...fields })))))
      this.#started ||= starts
    }
  }

  close(): void {
    if (this.#file !== undefined) closeSync(this.#file)
    this.#file = undefined
  }

  #create(job: string, time: number): number {
    mkdirSync(this.#folder, { recursive: true })
    const suffix = `.gradmesh.${job.replace(/[^\w-]/g, '_')}`
    const earlier = readdirSync(this.#folder).find(name => name.endsWith(suffix))
    const path = join(this.#folder, earlier ?? `events.out.tfevents.${Math.floor(time / 1000)}${suffix}`)
    rmSync(path, { force: true })
    this.#file = openSync(path, 'a', 0o644)
    return this.#file
  }

  #append(file: number, bytes: Uint8Array): void {
    try {
      writeFileSync(file, bytes)
    } catch (error) {
      // TensorBoard stops reading at a partial record, which would hide everything that is written once the disk has room again.
      ftruncateSync(file, this.#bytes)
      throw error
    }
    this.#bytes += bytes.length
  }
}

/** Frames a message as a TFRecord: its length, the length's checksum, the message and the message's checksum. */
function frame(bytes: Uint8Array): Buffer {
  const record = Buffer.alloc(bytes.length + 16)
  record.writeUInt32LE(bytes.length)
  record.writeUInt32LE(maskedChecksum(record.subarray(0, 8)), 8)
  record.set(bytes, 12)
  record.writeUInt32LE(maskedChecksum(bytes), 12 + bytes.length)
  return record
}

function maskedChecksum(bytes: Uint8Array): number {
  const crc = checksum(bytes)
  return (((crc >>> 15) | (crc << 17)) + 0xa282ead8) >>> 0
}
