import { code as dagCbor, decode, encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { MalformedError, TooLargeError, VersionError } from '../../../common/index.ts'
import type { MemberSignature } from '../../../mesh/index.ts'
import { contentId } from '../content.ts'
import type { Traits } from '../sandbox/index.ts'
import { traitsSchema } from '../sandbox/index.ts'
import { DEPLOY_FORMAT, withoutFormat } from './format.ts'

/** What bundles see of the runtime: rises when code that was written for it before would not run any more. */
export const RUNTIME_API = 1
/** Largest bundle, bytes. */
export const MAX_BUNDLE = 16 * 1024 * 1024
/** Largest signed manifest, bytes. */
const MAX_ENVELOPE = 128 * 1024

/** One actor of a bundle. */
export interface ManifestActor {
  /** What it is called on the mesh. */
  name: string
  /** What it is called in its code. */
  defined: string
  traits: Traits
}

/** What a bundle is, without its code. */
export interface Manifest {
  /** {@link RUNTIME_API} that its code needs. */
  api: number
  /** CID of the code. */
  code: string
  /** Bytes of the code. */
  bytes: number
  actors: ManifestActor[]
}

/** A manifest as members keep it and hand it on. Its version is the CID of its bytes. */
export interface SignedManifest {
  version: string
  manifest: Manifest
  signed: MemberSignature
  /** All of it, encoded. */
  envelope: Uint8Array
}

const text = z.string().min(1).max(128)
const manifestSchema = z.strictObject({
  api: z.number().int().positive(),
  code: text,
  bytes: z.number().int().positive().max(MAX_BUNDLE),
  actors: z
    .array(z.strictObject({ name: text, defined: text, traits: traitsSchema }))
    .min(1)
    .max(64)
})
const bytes = z.custom<Uint8Array<ArrayBuffer>>(value => value instanceof Uint8Array)
const envelopeSchema = z.strictObject({ manifest: bytes, signer: text, signature: bytes, certificate: bytes })

/** @throws TooLargeError */
export function sealManifest(manifest: Manifest, sign: (bytes: Uint8Array) => MemberSignature): SignedManifest {
  const content = encode({ format: DEPLOY_FORMAT, ...manifest })
  const signed = sign(content)
  const envelope = encode({ manifest: content, ...signed })
  if (envelope.byteLength > MAX_ENVELOPE)
    throw new TooLargeError(`the manifest of a bundle has at most ${MAX_ENVELOPE} bytes, not ${envelope.byteLength}`)
  return { version: contentId(content, dagCbor), manifest, signed, envelope }
}

/**
 * Checks a signed manifest from anybody.
 *
 * @param version - what was asked for; the answer is that or nothing
 * @param verify - throws when the signature is no member's
 * @throws MalformedError when its form is wrong or it is another version, VersionError when it needs a newer runtime, AdmissionError
 */
export function openManifest(
  envelope: Uint8Array,
  version: string,
  verify: (bytes: Uint8Array, signed: MemberSignature) => void
): SignedManifest {
  if (envelope.byteLength > MAX_ENVELOPE) throw new MalformedError(`bundle ${version}: a manifest of ${envelope.byteLength} bytes`)
  const outer = parse(envelopeSchema, envelope, version)
  const { manifest: content, ...signed } = outer
  const actual = contentId(content, dagCbor)
  if (actual !== version) throw new MalformedError(`bundle ${version}: what arrived is ${actual}`)
  verify(content, signed)
  const manifest = parse(manifestSchema, content, version)
  if (manifest.api > RUNTIME_API) {
    throw new VersionError(
      `bundle ${version} needs version ${manifest.api} of the runtime and this node offers ${RUNTIME_API}: update gradmesh here`
    )
  }
  return { version, manifest: manifest as Manifest, signed, envelope }
}

/** @throws MalformedError when `code` is not what the manifest names */
export function checkCode({ version, manifest }: SignedManifest, code: Uint8Array): void {
  const actual = contentId(code)
  if (actual !== manifest.code) throw new MalformedError(`bundle ${version}: its code is ${actual}, its manifest names ${manifest.code}`)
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
  throw new MalformedError(`bundle ${version}: its manifest, ${issue?.path.join('.')}: ${issue?.message}`)
}
