import { type FileHandle, open } from 'node:fs/promises'
import { fromBinary } from '@bufbuild/protobuf'
import { BinaryReader, WireType } from '@bufbuild/protobuf/wire'
import { GraphProtoSchema, ModelProtoSchema, StringStringEntryProtoSchema, ValueInfoProtoSchema } from './pb/onnx_pb.ts'

/** The most bytes that a field's tag and its length or value can take. */
const HEADER_BYTES = 15
/** A model has a few dozen fields at its top level, or thousands if it has many functions. A graph has one for each node. */
const MAX_FIELDS = 100_000
/** The numbers of the signed and unsigned types of 8 to 64 bits in `TensorProto.DataType`. */
const INTEGER_TYPES = [2, 3, 4, 5, 6, 7, 12, 13]

/** A field of a message in a file. */
interface StoredField {
  number: number
  read(): Promise<Uint8Array>
  /** Yields the fields of the message that this one holds. */
  fields(): AsyncGenerator<StoredField>
}

/**
 * Returns one entry of an ONNX file's metadata. It skips the graph, so it is fast for a model of any size.
 *
 * @returns undefined if there is no such entry, or if the file is missing or damaged, which reading the model reports in detail
 */
export function readOnnxMetadata(path: string, key: string): Promise<string | undefined> {
  return findInModel(path, ModelProtoSchema.field.metadataProps.number, async field => {
    const entry = fromBinary(StringStringEntryProtoSchema, await field.read())
    return entry.key === key ? entry.value : undefined
  })
}

/**
 * Returns the inputs of an ONNX file, with the shape of a sample. It skips the nodes and the weights.
 *
 * @returns undefined if the file is missing or damaged
 */
export function readOnnxInputs(path: string): Promise<{ name: string; isInteger: boolean; shape: number[] }[] | undefined> {
  return findInModel(path, ModelProtoSchema.field.graph.number, async graph => {
    const inputs = []
    for await (const field of graph.fields()) {
      if (field.number !== GraphProtoSchema.field.input.number) continue
      const { name, type } = fromBinary(ValueInfoProtoSchema, await field.read())
      const tensor = type?.value.case === 'tensorType' ? type.value.value : undefined
      const shape = tensor?.shape?.dim.slice(1).map(({ value }) => (value.case === 'dimValue' ? Number(value.value) : -1)) ?? []
      inputs.push({ name, isInteger: INTEGER_TYPES.includes(tensor?.elemType ?? 0), shape })
    }
    return inputs
  })
}

/** Returns the first result that `inspect` gives for a top-level field with this number. */
async function findInModel<T>(
  path: string,
  number: number,
  inspect: (field: StoredField) => Promise<T | undefined>
): Promise<T | undefined> {
  let file: FileHandle | undefined
  try {
    file = await open(path)
    for await (const field of fieldsBetween(file, 0, (await file.stat()).size)) {
      const found = field.number === number ? await inspect(field) : undefined
      if (found !== undefined) return found
    }
  } catch {
    // The caller reads the whole model next.
  } finally {
    await file?.close()
  }
  return undefined
}

async function* fieldsBetween(file: FileHandle, first: number, end: number): AsyncGenerator<StoredField> {
  const read = async (position: number, length: number) => (await file.read(new Uint8Array(length), 0, length, position)).buffer
  for (let position = first, count = 0; position < end && count < MAX_FIELDS; count++) {
    const header = new BinaryReader(await read(position, HEADER_BYTES))
    const [number, type] = header.tag()
    let length = 0
    if (type === WireType.LengthDelimited) length = header.uint32()
    else header.skip(type)
    const start = position + header.pos
    position = start + length
    if (position <= end) yield { number, read: () => read(start, length), fields: () => fieldsBetween(file, start, start + length) }
  }
}
