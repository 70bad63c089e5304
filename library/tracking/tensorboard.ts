import { closeSync, ftruncateSync, mkdirSync, openSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { BinaryWriter, WireType } from '@bufbuild/protobuf/wire'
import type { JobEvent } from '../../actors/training/service-types.ts'
import { checksum } from '../../native/kernels/checksum.ts'
import { ScalarCombiner, type Scalars } from './scalars.ts'

/** The folder of the event files within a run folder. */
export const TENSORBOARD = 'tensorboard'

/** The field numbers of TensorBoard's messages `Event`, `SessionLog`, `Summary` and `Summary.Value`. */
const EVENT = { wallTime: 1, step: 2, fileVersion: 3, summary: 5, sessionLog: 7 }
const SESSION_LOG = { status: 1 }
const SUMMARY = { value: 1 }
const VALUE = { tag: 1, simpleValue: 2 }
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
    for (const scalars of this.#combiner.add(event)) {
      const file = this.#file ?? this.#create(event.job, scalars.time)
      const events: BinaryWriter[] = []
      if (this.#bytes === 0) events.push(eventAt({ ...scalars, step: 0 }, EVENT.fileVersion).string('brain.Event:2'))
      // This marker makes TensorBoard discard the steps that an earlier job trained after the checkpoint that this job resumes from.
      const starts = !this.#started && scalars.values.some(([name]) => name === 'train/loss')
      if (starts)
        events.push(eventAt(scalars, EVENT.sessionLog).fork().tag(SESSION_LOG.status, WireType.Varint).int32(SESSION_START).join())
      events.push(summaryOf(scalars))
      this.#append(file, Buffer.concat(events.map(writer => frame(writer.finish()))))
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

/** Begins an event. The caller writes the value of `field`. */
function eventAt({ step, time }: Scalars, field: number): BinaryWriter {
  const writer = new BinaryWriter().tag(EVENT.wallTime, WireType.Bit64).double(time / 1000)
  return writer.tag(EVENT.step, WireType.Varint).int64(step).tag(field, WireType.LengthDelimited)
}

function summaryOf(scalars: Scalars): BinaryWriter {
  const writer = eventAt(scalars, EVENT.summary).fork()
  for (const [name, value] of scalars.values) {
    writer.tag(SUMMARY.value, WireType.LengthDelimited).fork().tag(VALUE.tag, WireType.LengthDelimited).string(name)
    writer.tag(VALUE.simpleValue, WireType.Bit32).float(Math.fround(value)).join()
  }
  return writer.join()
}

/** Frames a message as a TFRecord: its length, the length's checksum, the message and the message's checksum. */
function frame(message: Uint8Array): Buffer {
  const record = Buffer.alloc(message.length + 16)
  record.writeUInt32LE(message.length)
  record.writeUInt32LE(maskedChecksum(record.subarray(0, 8)), 8)
  record.set(message, 12)
  record.writeUInt32LE(maskedChecksum(message), 12 + message.length)
  return record
}

function maskedChecksum(bytes: Uint8Array): number {
  const crc = checksum(bytes)
  return (((crc >>> 15) | (crc << 17)) + 0xa282ead8) >>> 0
}
