/**
 * Reads and writes the messages of the Open Inference Protocol (https://kserve.github.io/website/latest/modelserving/data_plane/v2_protocol),
 * with its binary tensor extension.
 */
import { z } from 'zod'
import { InvalidParametersError, parseJson } from '../../common/index.ts'
import type { Signature } from '../../inference/serving/index.ts'
import { type ElementType, fromRaw, type RawTensor, type Tensors, toRaw } from '../../inference/serving/index.ts'
import type { TensorInfo } from '../../inference/types.ts'

/** The header that gives the length of the JSON at the start of a body that continues with binary tensors. */
export const JSON_LENGTH_HEADER = 'Inference-Header-Content-Length'

const DATATYPES: Record<ElementType, { name: string; bytes: number }> = {
  bool: { name: 'BOOL', bytes: 1 },
  uint8: { name: 'UINT8', bytes: 1 },
  uint16: { name: 'UINT16', bytes: 2 },
  uint32: { name: 'UINT32', bytes: 4 },
  int8: { name: 'INT8', bytes: 1 },
  int16: { name: 'INT16', bytes: 2 },
  int32: { name: 'INT32', bytes: 4 },
  int64: { name: 'INT64', bytes: 8 },
  float32: { name: 'FP32', bytes: 4 },
  float64: { name: 'FP64', bytes: 8 }
}
const TYPE_NAMED = new Map(Object.entries(DATATYPES).map(([type, { name }]) => [name, type as ElementType]))
const MAX_RANK = 8

const nameSchema = z.string().max(256)
const inputSchema = z.object({
  name: nameSchema,
  shape: z.array(z.int().positive()).max(MAX_RANK),
  datatype: z.string().max(16),
  parameters: z.object({ binary_data_size: z.int().nonnegative().optional() }).nullish(),
  data: z.custom<unknown[]>(Array.isArray, 'expected an array').nullish()
})
const requestSchema = z.object({
  id: nameSchema.nullish(),
  parameters: z.object({ binary_data_output: z.boolean().optional() }).nullish(),
  inputs: z.array(inputSchema),
  outputs: z.array(z.object({ name: nameSchema, parameters: z.object({ binary_data: z.boolean().optional() }).nullish() })).nullish()
})

export interface InferRequest {
  id?: string
  /** The inputs, converted to the model's element types. */
  inputs: Tensors
  outputs: { name: string; binary: boolean }[]
}

export function tensorMetadata({ name, type, shape }: TensorInfo): { name: string; datatype: string; shape: number[] } {
  return { name, datatype: DATATYPES[type as ElementType].name, shape }
}

/** @throws InvalidParametersError if the text is not JSON */
export function parseBody(body: Buffer): unknown {
  try {
    return parseJson(body.toString())
  } catch (error) {
    throw new InvalidParametersError(`the request is not valid JSON: ${(error as Error).message.replace(/\s+/g, ' ')}`)
  }
}

/**
 * @param jsonLength - the value of {@link JSON_LENGTH_HEADER}
 * @throws InvalidParametersError if the request is invalid or does not fit the model
 */
export function parseRequest(body: Buffer, jsonLength: string | undefined, signature: Pick<Signature, 'inputs' | 'outputs'>): InferRequest {
  let offset = jsonLength === undefined ? body.length : Number(jsonLength)
  if (!Number.isInteger(offset) || offset < 0 || offset > body.length) {
    throw new InvalidParametersError(`${JSON_LENGTH_HEADER} is ${jsonLength}, but the body has ${body.length} bytes`)
  }
  const parsed = requestSchema.safeParse(parseBody(body.subarray(0, offset)))
  if (!parsed.success) {
    const { path, message } = parsed.error.issues[0]!
    throw new InvalidParametersError(`${path.join('.') || 'the request'} is invalid: ${message}`)
  }
  const request = parsed.data
  const inputs = new Map<string, RawTensor>()
  for (const input of request.inputs) {
    if (inputs.has(input.name)) throw new InvalidParametersError(`the input '${input.name}' is given twice`)
    const size = input.parameters?.binary_data_size
    const binary = size === undefined ? undefined : body.subarray(offset, offset + size)
    offset += size ?? 0
    inputs.set(input.name, tensorOf(input, named(signature.inputs, input.name, 'input'), binary))
  }
  if (offset !== body.length) throw new InvalidParametersError(`the body has ${body.length} bytes, but the request describes ${offset}`)
  const missing = signature.inputs.find(({ name }) => !inputs.has(name))
  if (missing !== undefined) throw new InvalidParametersError(`the input '${missing.name}' is missing`)
  const wanted = request.outputs?.length ? request.outputs : signature.outputs.map(({ name }) => ({ name, parameters: undefined }))
  if (new Set(wanted.map(({ name }) => name)).size < wanted.length) throw new InvalidParametersError('an output is requested twice')
  const outputs = wanted.map(({ name, parameters }) => ({
    name: named(signature.outputs, name, 'output').name,
    binary: parameters?.binary_data ?? request.parameters?.binary_data_output ?? false
  }))
  return { id: request.id ?? undefined, inputs: Object.fromEntries(inputs), outputs }
}

/** Returns the JSON of a response, and the binary tensors that follow it. */
export function formatResponse(model: string, request: InferRequest, results: Tensors): { json: string; binary: Buffer[] } {
  const binary: Buffer[] = []
  const outputs = request.outputs.map(output => {
    const tensor = results[output.name]!
    const metadata = tensorMetadata({ name: output.name, ...tensor })
    if (!output.binary) {
      const values = fromRaw(tensor).data as ArrayLike<number>
      return { ...metadata, data: Array.from(values, value => (tensor.type === 'bool' ? value !== 0 : Number(value))) }
    }
    binary.push(tensor.bytes)
    return { ...metadata, parameters: { binary_data_size: tensor.bytes.length } }
  })
  return { json: JSON.stringify({ model_name: model, id: request.id, outputs }), binary }
}

function named(tensors: TensorInfo[], name: string, role: string): TensorInfo {
  const found = tensors.find(tensor => tensor.name === name)
  if (found !== undefined) return found
  throw new InvalidParametersError(`the model has no ${role} '${name}'; its ${role}s are ${tensors.map(tensor => tensor.name).join(', ')}`)
}

function tensorOf({ name, shape, datatype, data }: z.infer<typeof inputSchema>, wanted: TensorInfo, binary?: Buffer): RawTensor {
  const invalid = (problem: string) => new InvalidParametersError(`the input '${name}' ${problem}`)
  const type = TYPE_NAMED.get(datatype)
  if (type === undefined) throw invalid(`has the unsupported datatype ${datatype}; use ${tensorMetadata(wanted).datatype}`)
  // A model that declares no shape is left to check it itself.
  const fits = shape.length === wanted.shape.length && wanted.shape.every((size, axis) => axis === 0 || size === -1 || size === shape[axis])
  if (!fits && wanted.shape.length > 0) {
    throw invalid(`has the shape [${shape.join(', ')}], but the model takes [${[-1, ...wanted.shape.slice(1)].join(', ')}]`)
  }
  const count = shape.reduce((a, b) => a * b, 1)
  if (binary !== undefined) {
    const needed = count * DATATYPES[type].bytes
    if (binary.length !== needed) throw invalid(`has ${binary.length} bytes, but ${datatype} [${shape.join(', ')}] needs ${needed}`)
    return toRaw(name, wanted.type as ElementType, shape, fromRaw({ type, shape, bytes: binary }).data)
  }
  if (!data) throw invalid('has no data')
  const values = Array.isArray(data[0]) ? data.flat(MAX_RANK) : data
  if (values.length !== count) throw invalid(`has ${values.length} values, but the shape [${shape.join(', ')}] needs ${count}`)
  const wrong = values.findIndex(value => typeof value !== 'number' && typeof value !== 'boolean')
  if (wrong >= 0) throw invalid(`has a value that is not a number at index ${wrong}`)
  return toRaw(name, wanted.type as ElementType, shape, values as number[])
}
