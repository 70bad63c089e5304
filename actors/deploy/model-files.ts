// The ONNX models that follow the code in a bundle. They are signed, replicated and backed up with it, but the sandbox never loads them.
import { decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { MalformedError, TooLargeError } from '../../common/index.ts'
import { isPythonBundle } from '../python/bundle.ts'
import { MAX_BUNDLE_BYTES, MAX_CODE_BYTES } from './manifest.ts'

/** A bundle with models ends with their length in four bytes and this mark, whose digit is the version of their encoding. */
const MARK = Buffer.from('\0models1')
const TRAILER_BYTES = 4 + MARK.length
const MAX_MODELS = 16

const relativePath = z.string().refine(path => path.split('/').every(part => part !== '' && part !== '..'))
const fileSchema = z.strictObject({ name: relativePath, content: z.custom<Uint8Array>(value => value instanceof Uint8Array) })
const modelsSchema = z.record(z.string().max(128), z.array(fileSchema).min(1))

/** The graph's file, followed by those of its external data. */
export type ModelFiles = z.infer<typeof fileSchema>[]
/** The models of a bundle by content id. */
export type BundledModels = Record<string, ModelFiles>

/** Returns the key of the actor `Model` for a deployed file. The name only helps people to recognize it. */
export function modelKey(id: string, name: string): string {
  return `deployed:${id}/${name.replace(/\p{Cc}/gu, '_').slice(-100)}`
}

export function modelIdOf(key: string): string | undefined {
  return /^deployed:(\w+)\//.exec(key)?.[1]
}

export function joinBundle(code: Uint8Array, models: BundledModels): Uint8Array {
  const count = Object.keys(models).length
  if (count === 0) return code
  if (count > MAX_MODELS) throw new TooLargeError(`the module has ${count} ONNX files; the limit is ${MAX_MODELS}, so split it`)
  const encoded = encode(models)
  const length = Buffer.alloc(4)
  length.writeUInt32BE(encoded.length)
  return Buffer.concat([code, encoded, length, MARK])
}

/** Returns the code, and the rest of the bundle, which is empty unless it has models. */
export function splitBundle(bundle: Uint8Array): { code: Uint8Array; rest: Uint8Array } {
  const trailer = Buffer.from(bundle.subarray(-TRAILER_BYTES))
  const end = trailer.subarray(4).equals(MARK) ? bundle.length - TRAILER_BYTES - trailer.readUInt32BE() : bundle.length
  if (end < 0) throw new MalformedError('the bundle is shorter than its ONNX files; deploy it again')
  return { code: bundle.subarray(0, end), rest: bundle.subarray(end) }
}

/** @throws MalformedError */
export function modelsOf(bundle: Uint8Array): BundledModels {
  const { rest } = splitBundle(bundle)
  try {
    return rest.length === 0 ? {} : modelsSchema.parse(decode(rest.subarray(0, -TRAILER_BYTES)))
  } catch (cause) {
    throw new MalformedError('the ONNX files of the bundle are damaged; deploy it again', { cause })
  }
}

/** @throws TooLargeError */
export function checkBundleSize(what: string, bundle: Uint8Array): void {
  const { code } = splitBundle(bundle)
  if (code.length > MAX_CODE_BYTES && !isPythonBundle(bundle))
    throw new TooLargeError(`${what} has ${code.length} bytes; the limit is ${MAX_CODE_BYTES}`)
  if (bundle.length <= MAX_BUNDLE_BYTES) return
  throw new TooLargeError(`${what} has ${bundle.length} bytes with its ONNX files; the limit is ${MAX_BUNDLE_BYTES}, so use mesh serve`)
}
