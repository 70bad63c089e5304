import { AdmissionError } from '../common/index.ts'
import type { Authority } from './admission/index.ts'
import { verifySignature } from './identity/index.ts'
import type { MemberSignature } from './mesh-types.ts'

/** This prefix separates member signatures from every other use of the same key. */
const CONTEXT = new TextEncoder().encode('gradmesh member 1\n')

/** @throws AdmissionError when this process is still joining */
export function signAsMember(authority: Authority, bytes: Uint8Array): MemberSignature {
  const certificate = authority.chain()?.bytes
  if (certificate === undefined) throw new AdmissionError('this node is still joining and cannot sign yet; try again in a moment')
  return { signer: authority.identity.peer, signature: authority.identity.sign(Buffer.concat([CONTEXT, bytes])), certificate }
}

/** @throws AdmissionError if the signature is invalid, or if the signer is not currently a node of this mesh */
export function verifyMember(authority: Authority, bytes: Uint8Array, { signer, signature, certificate }: MemberSignature): void {
  const { leaf } = authority.verify(certificate, signer)
  if (leaf.role !== 'node') throw new AdmissionError(`${signer} is a ${leaf.role} of this mesh, and only its nodes can sign`)
  if (!verifySignature(signer, Buffer.concat([CONTEXT, bytes]), signature)) throw new AdmissionError(`the signature of ${signer} is wrong`)
}
