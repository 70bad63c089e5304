import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { checkFormatVersion, InvalidParametersError } from '../../common/index.ts'
import { decodeChecked } from '../decode-checked.ts'
import type { Capabilities } from './types.ts'

/** The number of actor types that one node may publish. */
export const MAX_ACTORS = 256

/** The number of features that one node may publish. */
export const MAX_FEATURES = 256
/** The number of characters in the name of a feature. */
export const MAX_FEATURE_LENGTH = 64

/** The number of trainer ids that one node may publish. */
export const MAX_PUBLISHED_TRAINERS = 128
/** The number of relays that one node may publish. */
export const MAX_RELAYS = 4
/** The number of characters in any other text. */
export const MAX_TEXT_LENGTH = 256
/** Raise this only for a change that older readers would misread. They ignore keys that they do not know. */
const FORMAT_VERSION = 1

const text = z.string().max(MAX_TEXT_LENGTH)
/** The keys that every version of the format has. */
const header = z.object({ format: z.unknown().optional(), node: text.optional(), hostname: text.optional(), release: text.optional() })
const schema = z.object({
  trainers: z.array(text).max(MAX_PUBLISHED_TRAINERS).optional(),
  storageFault: text.optional(),
  load: z.number().nonnegative().optional(),
  catchingUp: text.optional(),
  setAside: text.optional(),
  relays: z.array(text).max(MAX_RELAYS).optional(),
  features: z.array(z.string().max(MAX_FEATURE_LENGTH)).max(MAX_FEATURES).optional(),
  devices: z
    .array(
      z.object({
        id: text,
        uuid: text.optional(),
        kind: z.enum(['gpu', 'cpu']),
        name: text,
        memory: z.number().nonnegative().optional(),
        providers: z.array(text).max(16),
        threads: z.int().positive().optional()
      })
    )
    .max(1280),
  fabrics: z
    .array(
      z.object({
        kind: z.enum(['infiniband', 'roce', 'shm', 'tcp']),
        device: text,
        linkLayer: text.optional(),
        rate: z.number().nonnegative().optional()
      })
    )
    .max(512),
  labels: z.record(text, text),
  free: z.array(text).max(1280),
  held: z.record(text, text).optional(),
  actors: z.array(text).max(MAX_ACTORS).optional()
})

/** @throws InvalidParametersError if other nodes would refuse capabilities with these features */
export function checkFeatures(features: readonly string[]): void {
  if (features.length > MAX_FEATURES)
    throw new InvalidParametersError(`a node can publish at most ${MAX_FEATURES} features, but ${features.length} were given`)
  const long = features.find(feature => feature.length > MAX_FEATURE_LENGTH)
  if (long !== undefined) throw new InvalidParametersError(`the feature '${long}' is longer than ${MAX_FEATURE_LENGTH} characters`)
}

export function encodeCapabilities({ peer: _, ...value }: Capabilities): Uint8Array {
  // dag-cbor cannot encode undefined, and the round trip through JSON removes such values.
  return encode(JSON.parse(JSON.stringify({ format: FORMAT_VERSION, ...value })))
}

/**
 * Decodes what `peer` has published.
 *
 * @param onUnsupported - called if this release cannot read the format's version. The result then has the node's name and release but no
 *   devices, so the node is listed and gets no work. The default throws.
 * @throws MalformedError
 */
export function decodeCapabilities(peer: string, bytes: Uint8Array, onUnsupported?: (error: Error) => void): Capabilities {
  const malformed = `the capabilities of ${peer} are malformed`
  const { format, ...names } = decodeChecked(header, bytes, malformed)
  try {
    checkFormatVersion(`the description of ${peer}`, format, FORMAT_VERSION)
  } catch (error) {
    if (onUnsupported === undefined) throw error
    onUnsupported(error as Error)
    return { peer, ...names, devices: [], fabrics: [], labels: {}, free: [] } as Capabilities
  }
  return { peer, ...names, ...decodeChecked(schema, bytes, malformed) } as Capabilities
}
