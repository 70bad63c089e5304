import { TooLargeError } from '../../common/index.ts'
import type { Graph } from '../graph/types.ts'
import type { GraphProto } from './pb/onnx_pb.ts'

/** The metadata key under which PyTorch's newer exporter (`dynamo=True`) stores the signature of the exported program. */
const SIGNATURE = 'pkg.torch.export.ExportedProgram.graph_signature'
/** The metadata key under which its optimizer stores the names that a constant-folded value was computed from, as a Python list. */
const ORIGINS = 'pkg.onnxscript.optimizer.folded_from'
/** The maximum length of the signature. A signature with 1,000 parameters has about 100,000 characters. */
const MAX_TEXT = 2 ** 24

/**
 * Matches one input or output in the signature, in the formats both before and since PyTorch 2.9. No part of the pattern can cross a quote,
 * so matching takes linear time on any text. Names may be printed to a terminal, so they must not contain control characters.
 */
const entry = /\b([A-Z_]+)(?:: \d+>, arg=\w+\(name='[^']*'\),)? target='([^'\p{Cc}]*)'/gu
const quoted = /'([^']*)'/g

/** The information in a file about the PyTorch module that it was exported from. */
export interface ModuleTensors {
  parameters: ReadonlySet<string>
  /** The module's buffers, and the constants in its code. */
  others: ReadonlySet<string>
  /** The parameters that each initializer was folded from. The set is empty for a true constant. Older exporters do not record this. */
  origins: ReadonlyMap<string, ReadonlySet<string>>
}

/** Returns the signature that lists the module's tensors, or undefined if the file has none. */
export function signatureOf(proto: GraphProto | undefined): string | undefined {
  return proto?.metadataProps.find(p => p.key === SIGNATURE)?.value
}

/**
 * Reads the tensors of the original module from the file's metadata. Returns undefined if there is no such metadata.
 *
 * @throws TooLargeError
 * @see torch.export.ExportGraphSignature, whose string form this parses
 */
export function moduleTensors(proto: GraphProto): ModuleTensors | undefined {
  const text = signatureOf(proto)
  if (text === undefined) return undefined
  if (text.length > MAX_TEXT)
    throw new TooLargeError(`the signature of its PyTorch module has ${text.length} characters; at most ${MAX_TEXT} are supported`)
  const parameters = new Set<string>()
  const others = new Set<string>()
  for (const [, kind, target] of text.matchAll(entry)) (kind === 'PARAMETER' ? parameters : others).add(target)
  const origins = new Map<string, ReadonlySet<string>>()
  for (const { name, metadataProps } of proto.valueInfo) {
    const from = metadataProps.find(p => p.key === ORIGINS)?.value
    if (from === undefined) continue
    const known = new Set<string>()
    for (const [, origin] of from.matchAll(quoted)) if (parameters.has(origin)) known.add(origin)
    origins.set(name, known)
  }
  return { parameters, others, origins }
}

/** Returns the module's parameters that the graph contains neither directly nor in a folded form, such as transposed. */
export function missingParameters({ parameters, origins }: ModuleTensors, graph: Graph): string[] {
  const trained = [...graph.parameters.keys()].filter(name => !parameters.has(name))
  const found = new Set(trained.flatMap(name => [...(origins.get(name) ?? [])]))
  const missing = [...parameters].filter(name => !graph.parameters.has(name) && !found.has(name))
  // Assume that each weight of unknown origin accounts for one of the missing parameters.
  return missing.length > trained.filter(name => !origins.has(name)).length ? missing : []
}
