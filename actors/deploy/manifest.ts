import { code as dagCbor, decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { MalformedError, TooLargeError, VersionError } from '../../common/index.ts'
import type { MemberSignature } from '../../mesh/index.ts'
import { contentId } from '../content.ts'
import { traitsSchema } from '../sandbox/index.ts'
import { DEPLOY_FORMAT, withoutFormat } from './format.ts'

/** The version of the API that bundles use. Raise it when code written for the previous version would no longer run. */
export const RUNTIME_API = 1
export const MAX_CODE_BYTES = 16 * 1024 * 1024
/** The code together with its ONNX files. Nodes hold a bundle in memory while they pass it on, and it must fit into a line of a backup. */
export const MAX_BUNDLE_BYTES = 128 * 1024 * 1024
const MAX_ENVELOPE_BYTES = 128 * 1024

const text = z.string().min(1).max(128)
const actorSchema = z.strictObject({
  /** The name under which the actor is deployed. */
  name: text,
  /** The name that its code passes to `actor()`. */
  defined: text,
  traits: traitsSchema
})
export type ManifestActor = z.infer<typeof actorSchema>

const manifestSchema = z.strictObject({
  /** The {@link RUNTIME_API} version that the code needs. */
  api: z.number().int().positive(),
  /** CID of the code. */
  code: text,
  /** Size of the code in bytes. */
  bytes: z.number().int().positive().max(MAX_BUNDLE_BYTES),
  actors: z.array(actorSchema).min(1).max(64)
})
/** Describes a bundle, so that nodes can place its actors without loading the code. */
export type Manifest = z.infer<typeof manifestSchema>

/** A manifest in the form in which members store and exchange it. Its version is the CID of the encoded manifest. */
export interface SignedManifest {
  version: string
  manifest: Manifest
  signed: MemberSignature
  /** The encoded manifest together with its signature. */
  envelope: Uint8Array
}

const bytes = z.custom<Uint8Array<ArrayBuffer>>(value => value instanceof Uint8Array)
const envelopeSchema = z.strictObject({ manifest: bytes, signer: text, signature: bytes, certificate: bytes })

/** Encodes and signs a manifest. @throws TooLargeError */
export function sealManifest(manifest: Manifest, sign: (bytes: Uint8Array) => MemberSignature): SignedManifest {
  const content = encode({ format: DEPLOY_FORMAT, ...manifest })
  const signed = sign(content)
  const envelope = encode({ manifest: content, ...signed })
  if (envelope.byteLength > MAX_ENVELOPE_BYTES)
    throw new TooLargeError(`the bundle's manifest has ${envelope.byteLength} bytes; the limit is ${MAX_ENVELOPE_BYTES}`)
  return { version: contentId(content, dagCbor), manifest, signed, envelope }
}

/** Signs a verified manifest as this member. Its bytes, and so its version, stay the same. */
export function resignManifest(original: SignedManifest, sign: (bytes: Uint8Array) => MemberSignature): SignedManifest {
  const { manifest: content } = parse(envelopeSchema, original.envelope, original.version)
  const signed = sign(content)
  return { ...original, signed, envelope: encode({ manifest: content, ...signed }) }
}

/**
 * Decodes and verifies a signed manifest from an untrusted source.
 *
 * @param version - the CID that the manifest must have
 * @param verify - throws AdmissionError unless a member made the signature
 * @throws MalformedError if the manifest is invalid or has another CID, VersionError if it needs a newer runtime, AdmissionError
 */
export function openManifest(
  envelope: Uint8Array,
  version: string,
  verify: (bytes: Uint8Array, signed: MemberSignature) => void
): SignedManifest {
  if (envelope.byteLength > MAX_ENVELOPE_BYTES)
    throw new MalformedError(`bundle ${version}: its manifest is too large (${envelope.byteLength} bytes)`)
  const outer = parse(envelopeSchema, envelope, version)
  const { manifest: content, ...signed } = outer
  const actual = contentId(content, dagCbor)
  if (actual !== version) throw new MalformedError(`bundle ${version}: received a different manifest, ${actual}`)
  verify(content, signed)
  const manifest = parse(manifestSchema, content, version)
  if (manifest.api > RUNTIME_API) {
    throw new VersionError(
      `bundle ${version} needs runtime API version ${manifest.api}, but this node has ${RUNTIME_API}; update gradmesh on this node`
    )
  }
  return { version, manifest, signed, envelope }
}

/** @throws MalformedError if the hash of `code` differs from the one in the manifest */
export function checkCode({ version, manifest }: SignedManifest, code: Uint8Array): void {
  const actual = contentId(code)
  if (actual !== manifest.code)
    throw new MalformedError(`bundle ${version}: its code is ${actual}, but its manifest names ${manifest.code}`)
}

function parse<T>(schema: z.ZodType<T>, content: Uint8Array, version: string): T {
  let value: unknown
  try {
    value = decode(content)
  } catch (error) {
    throw new MalformedError(`bundle ${version}: its manifest is not dag-cbor: ${(error as Error).message.slice(0, 200)}`)
  }
  const parsed = schema.safeParse(withoutFormat(`the manifest of bundle ${version}`, value))
  if (parsed.success) return parsed.data
  const [issue] = parsed.error.issues
  throw new MalformedError(`bundle ${version}: invalid manifest, ${issue?.path.join('.')}: ${issue?.message}`)
}
