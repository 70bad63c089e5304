/** The requests with which nodes measure their links. Each is a line of JSON, which filler bytes may follow. */
import { z } from 'zod'
import { MalformedError } from '../../common/index.ts'
import type { Mesh } from '../mesh-types.ts'
import { SECRET_BYTES } from './tcp-probe.ts'
import { measurementSchema } from './types.ts'

export const LINKS_PROTOCOL = '/gradmesh/links/1.0.0'
/** The longest that the measurement of one direction may take. A node closes its probe listeners after this time. */
export const MEASURE_TIMEOUT_MS = 60_000
const REQUEST_TIMEOUT_MS = 10_000

const secret = z.hex().length(2 * SECRET_BYTES)
const port = z.int().min(1).max(65_535)

const requestSchema = z.discriminatedUnion('type', [
  z.object({ type: z.literal('time') }),
  z.object({ type: z.literal('listen'), secret }),
  z.object({ type: z.literal('close'), secret, address: z.string().max(64).optional() }),
  z.object({ type: z.literal('measure'), peer: z.string().max(128) })
])

const replySchemas = {
  time: z.object({ now: z.number() }),
  listen: z.object({ ports: z.array(port).max(8), bulkPorts: z.tuple([port, port]).optional() }),
  /** `mtu` is that of the interface with `address`. `interrupted` means that the listeners had closed before this request. */
  close: z.object({ mtu: z.int().positive().optional(), interrupted: z.boolean() }),
  measure: measurementSchema
}

export type LinkRequest = z.infer<typeof requestSchema>
export type LinkReply<Type extends LinkRequest['type']> = z.infer<(typeof replySchemas)[Type]>

export function encode(message: object, filler = 0): Uint8Array {
  return Buffer.concat([Buffer.from(`${JSON.stringify(message)}\n`), Buffer.alloc(filler)])
}

function decode<T>(schema: z.ZodType<T>, bytes: Uint8Array): T {
  try {
    return schema.parse(JSON.parse(new TextDecoder().decode(bytes.subarray(0, bytes.indexOf(0x0a)))))
  } catch (cause) {
    throw new MalformedError(`a message of ${LINKS_PROTOCOL} is invalid; check that both nodes run the same release`, { cause })
  }
}

export function decodeRequest(bytes: Uint8Array): LinkRequest {
  return decode(requestSchema, bytes)
}

export async function ask<Request extends LinkRequest>(
  mesh: Pick<Mesh, 'request'>,
  peer: string,
  request: Request,
  { signal, filler }: { signal?: AbortSignal; filler?: number } = {}
): Promise<LinkReply<Request['type']>> {
  const deadline = REQUEST_TIMEOUT_MS + (request.type === 'measure' ? MEASURE_TIMEOUT_MS : 0)
  const reply = await mesh.request(peer, LINKS_PROTOCOL, encode(request, filler), { signal, deadline })
  return decode<unknown>(replySchemas[request.type], reply) as LinkReply<Request['type']>
}

export function reasonOf(error: unknown): string {
  return (error as Error).message.slice(0, 1000)
}
