import { type FileHandle, open } from 'node:fs/promises'
import { fromBinary } from '@bufbuild/protobuf'
import { BinaryReader, WireType } from '@bufbuild/protobuf/wire'
import { ModelProtoSchema, StringStringEntryProtoSchema } from './pb/onnx_pb.ts'

/** The most bytes that a field's tag and its length or value can take. */
const HEADER_BYTES = 15
/** A model has a few dozen fields at its top level, or thousands if it has many functions. */
const MAX_FIELDS = 100_000

/**
 * Returns one entry of an ONNX file's metadata. It skips the graph, so it is fast for a model of any size.
 *
 * @returns undefined if there is no such entry, or if the file is missing or damaged, which reading the model reports in detail
 */
export async function readOnnxMetadata(path: string, key: string): Promise<string | undefined> {
  let file: FileHandle | undefined
  try {
    file = await open(path)
    const { size } = await file.stat()
    const read = async (position: number, length: number) => (await file!.read(new Uint8Array(length), 0, length, position)).buffer
    for (let position = 0, fields = 0; position < size && fields < MAX_FIELDS; fields++) {
      const header = new BinaryReader(await read(position, HEADER_BYTES))
      const [field, type] = header.tag()
      let length = 0
      if (type === WireType.LengthDelimited) length = header.uint32()
      else header.skip(type)
      const start = position + header.pos
      position = start + length
      if (field !== ModelProtoSchema.field.metadataProps.number || position > size) continue
      const entry = fromBinary(StringStringEntryProtoSchema, await read(start, length))
      if (entry.key === key) return entry.value
    }
  } catch {
    // The caller reads the whole model next.
  } finally {
    await file?.close()
  }
  return undefined
}
