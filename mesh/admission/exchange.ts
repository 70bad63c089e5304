import type { Stream } from '@libp2p/interface'
import { type LengthPrefixedStream, lpStream } from '@libp2p/utils'
import { AdmissionError, GradmeshError, UnreachableError } from '../../common/index.ts'
import type { Authority } from './authority.ts'
import { type CertificateChain, CLOCK_TOLERANCE_MS, MAX_CHAIN_BYTES } from './certificate.ts'
import { ClockSkewError } from './clock-skew.ts'
import { DuplicateError } from './duplicate.ts'
import { Hello, Verdict } from './messages.ts'
import { checkRelease, RELEASE, ReleaseError } from './releases.ts'

/** The first protocol of every connection, and the only one until both sides have accepted each other. */
export const ADMISSION_PROTOCOL = '/gradmesh/admission/1.0.0'

/** The maximum size of an admission message. */
const MAX_MESSAGE_BYTES = 2 * MAX_CHAIN_BYTES + 4096

/** The result of a successful admission handshake. */
export interface Admitted {
  chain: CertificateChain
  /** A certificate that the other side issued for this process. */
  issued?: Uint8Array
}

/** What a handshake needs from the connection that it runs on. */
export interface Handshake {
  /** The description of this node's run. A trainer has none. */
  run: Uint8Array | undefined
  /** Checks the run of a node whose certificate has been verified. @throws AdmissionError to refuse it */
  checkRun(run: Uint8Array): Promise<void>
  /** Checks a chain that this process has verified. @throws AdmissionError to refuse it, or UnreachableError if it cannot tell now */
  checkChain(chain: CertificateChain): Promise<void>
  /** Called once the other side is accepted, before it is notified, so that its first streams are served. */
  accept(chain: CertificateChain): void
}

/**
 * Runs the dialer's side of the admission handshake: presents this process's credentials and verifies the listener's.
 *
 * @throws AdmissionError when either side refuses the other
 */
export async function requestAdmission(
  stream: Stream,
  peer: string,
  authority: Authority,
  { run, checkRun, checkChain, accept }: Handshake,
  signal: AbortSignal
): Promise<Admitted> {
  const lp = lpStream(stream, { maxDataLength: MAX_MESSAGE_BYTES, maxBufferSize: 2 * MAX_MESSAGE_BYTES })
  const { mesh, certificate, claim } = authority.credentials()
  const hello = { mesh, certificate, grant: claim?.grant, proof: claim?.proof, release: RELEASE, run }
  await lp.write(Hello.encode({ ...hello, time: Math.round(authority.now()) }), { signal })
  const verdict = await readVerdict(lp, signal)
  if (!verdict.accepted && verdict.time !== undefined) throw new ClockSkewError(peer, verdict.time, authority.now())
  if (!verdict.accepted) throw refusal(peer, verdict)
  let chain: CertificateChain
  try {
    checkRelease(peer, verdict.release && sanitize(verdict.release))
    chain = authority.verify(verdict.certificate, peer)
    // Joining fails if the issued certificate is not valid here, for example because the clocks differ.
    if (authority.chain() === undefined) authority.verify(verdict.issued, authority.identity.peer)
    await checkChain(chain)
    if (verdict.run !== undefined && chain.leaf.role === 'node') await checkRun(verdict.run)
  } catch (error) {
    await refuse(lp, error, signal)
    throw error
  }
  accept(chain)
  await writeVerdict(lp, { accepted: true }, signal)
  // The listener's final message confirms that it has admitted this process and will serve its streams.
  const welcome = await readVerdict(lp, signal)
  if (!welcome.accepted) throw refusal(peer, welcome)
  // The handshake is complete, so an error while closing its stream does not matter.
  void stream.close().catch(() => {})
  return { chain, issued: verdict.issued.byteLength > 0 ? verdict.issued : undefined }
}

/**
 * Runs the listener's side of the admission handshake: verifies the dialer, and issues a certificate if it presents a valid invite.
 *
 * @throws AdmissionError when either side refuses the other
 */
export async function answerAdmission(
  stream: Stream,
  peer: string,
  authority: Authority,
  { run, checkRun, checkChain, accept }: Handshake,
  signal: AbortSignal
): Promise<Admitted> {
  const lp = lpStream(stream, { maxDataLength: MAX_MESSAGE_BYTES, maxBufferSize: 2 * MAX_MESSAGE_BYTES })
  const hello = await readMessage(lp, signal, bytes => Hello.decode(bytes))
  let chain: CertificateChain
  let issued: Uint8Array | undefined
  try {
    ;({ chain, issued } = verifyHello(hello, peer, authority))
    await checkChain(chain)
    if (hello.run !== undefined && chain.leaf.role === 'node') await checkRun(hello.run)
  } catch (error) {
    await refuse(lp, error, signal, error instanceof ClockSkewError ? Math.round(authority.now()) : undefined)
    throw error
  }
  const time = Math.round(authority.now())
  await writeVerdict(lp, { accepted: true, certificate: authority.chain()?.bytes, issued, time, release: RELEASE, run }, signal)
  const answer = await readVerdict(lp, signal)
  if (!answer.accepted) throw refusal(peer, answer)
  accept(chain)
  await writeVerdict(lp, { accepted: true }, signal)
  // The handshake is complete, so an error while closing its stream does not matter.
  void stream.close().catch(() => {})
  return { chain }
}

function verifyHello(hello: Hello, peer: string, authority: Authority): { chain: CertificateChain; issued?: Uint8Array } {
  if (authority.chain() === undefined) throw new UnreachableError('this node is itself still joining; try again in a moment')
  if (hello.mesh !== authority.mesh) {
    // The dialer parses this message with `otherMesh`, so its wording is part of the protocol.
    throw new AdmissionError(
      `mesh ${sanitize(hello.mesh).slice(0, 64)} was asked for, this is mesh ${authority.mesh}; join with an invite from this mesh`
    )
  }
  checkRelease(peer, hello.release && sanitize(hello.release))
  // This comes before the certificate, because a wrong clock makes valid certificates and invites look expired or not yet valid.
  if (hello.time !== undefined && Math.abs(hello.time - authority.now()) > CLOCK_TOLERANCE_MS)
    throw new ClockSkewError(peer, hello.time, authority.now())
  if (hello.certificate.byteLength > 0) {
    const chain = authority.verify(hello.certificate, peer)
    return { chain, issued: authority.shorten(chain) }
  }
  if (hello.grant.byteLength === 0)
    throw new AdmissionError('neither a certificate nor an invite was presented; join with an invite from this mesh')
  const chain = authority.admit(hello.grant, hello.proof, peer)
  return { chain, issued: chain.bytes }
}

/** Converts the other side's refusal to an error. */
function refusal(peer: string, { reason, later, release, otherStarted }: Verdict): GradmeshError {
  if (release !== undefined) return new ReleaseError(`${peer} refused this node`, sanitize(reason))
  const message = `${peer} refused this node: ${sanitize(reason)}`
  if (otherStarted !== undefined) return new DuplicateError(message, otherStarted, true)
  return later ? new UnreachableError(message) : new AdmissionError(message)
}

/** If a connection was refused because the peer belongs to another mesh, returns the name of that mesh. */
export function otherMesh(error: Error): string | undefined {
  return /refused this node: mesh \w+ was asked for, this is mesh (\w+);/.exec(error.message)?.[1]
}

async function refuse(lp: LengthPrefixedStream<Stream>, error: unknown, signal: AbortSignal, time?: number): Promise<void> {
  const reason = error instanceof GradmeshError ? error.message : 'the certificate is malformed'
  const why = error instanceof ReleaseError ? { reason: error.reason, release: RELEASE } : { reason, time }
  const otherStarted = error instanceof DuplicateError ? error.otherStarted : undefined
  // If the other side is gone it needs no reason, and the caller throws the refusal anyway.
  await writeVerdict(lp, { accepted: false, later: error instanceof UnreachableError, otherStarted, ...why }, signal).catch(() => {})
}

async function writeVerdict(lp: LengthPrefixedStream<Stream>, verdict: Partial<Verdict>, signal: AbortSignal): Promise<void> {
  await lp.write(Verdict.encode(verdict), { signal })
}

function readVerdict(lp: LengthPrefixedStream<Stream>, signal: AbortSignal): Promise<Verdict> {
  return readMessage(lp, signal, bytes => Verdict.decode(bytes))
}

async function readMessage<T>(lp: LengthPrefixedStream<Stream>, signal: AbortSignal, decode: (bytes: Uint8Array) => T): Promise<T> {
  const bytes = (await lp.read({ signal })).subarray()
  try {
    return decode(bytes)
  } catch (error) {
    throw new AdmissionError('the peer sent a malformed admission message', { cause: error })
  }
}

/** Makes a string from a peer safe to print on one line of a log. */
function sanitize(text: string): string {
  return text.replace(/[\p{Cc}\p{Cf}]+/gu, ' ').slice(0, 300)
}
