import { TooLargeError } from '../../common/index.ts'
import type { GraphProto, NodeProto } from './pb/onnx_pb.ts'

/** The metadata key under which PyTorch's newer exporter (`dynamo=True`) stores the signature of the exported program. */
const SIGNATURE = 'pkg.torch.export.ExportedProgram.graph_signature'
/** The metadata key under which its optimizer stores the names that a constant-folded value was computed from, as a Python list. */
const ORIGINS = 'pkg.onnxscript.optimizer.folded_from'
/** The metadata keys of a node that hold the PyTorch call that it comes from, and the modules that made the call. */
const CALL = 'pkg.torch.onnx.fx_node'
const SCOPES = 'pkg.torch.onnx.name_scopes'
/** The maximum length of the signature. A signature with 1,000 parameters has about 100,000 characters. */
const MAX_TEXT = 2 ** 24
/** A call that is longer than this many characters is not parsed. */
const MAX_CALL = 2000

/**
 * Matches one input or output in the signature, in the formats both before and since PyTorch 2.9. No part of the pattern can cross a quote,
 * so matching takes linear time on any text. Names may be printed to a terminal, so they must not contain control characters.
 */
const entry = /\b([A-Z_]+)(?:: \d+>, arg=\w+\(name='[^']*'\),)? target='([^'\p{Cc}]*)'/gu
/** Matches the name under which calls refer to a tensor of the module, in the same two formats. */
const placeholder = /(?:^(\w+): [A-Z_]+|\(name='(\w+)'\),) target='([^'\p{Cc}]*)'/gmu
const quoted = /'([^']*)'/g

/** The information in a file about the PyTorch module that it was exported from. */
export interface ModuleTensors {
  parameters: ReadonlySet<string>
  /** The module's buffers, and the constants in its code. */
  others: ReadonlySet<string>
  /** The parameters that each initializer was folded from. The set is empty for a true constant. Older exporters do not record this. */
  origins: ReadonlyMap<string, ReadonlySet<string>>
  /** All the values that each initializer was folded from. They are named after their operators, such as `expand_1`. */
  steps: ReadonlyMap<string, readonly string[]>
  /** The module's name for each tensor that calls refer to, such as `fc.weight` for `p_fc_weight`. */
  placeholders: ReadonlyMap<string, string>
}

/** The PyTorch call that a node comes from. */
export interface Call {
  /** The name of the call's result. */
  name: string
  /** The ATen operator, such as `linear`. */
  operator: string
  /** The text of the positional arguments. */
  args: string
  /** The module's parameters and buffers among the arguments, in order. */
  tensors: string[]
  /** The path of the module that made the call, such as `encoder.0.fc`. */
  module: string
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
  const steps = new Map<string, string[]>()
  for (const { name, metadataProps } of proto.valueInfo) {
    const from = metadataProps.find(p => p.key === ORIGINS)?.value
    if (from === undefined) continue
    const all = Array.from(from.matchAll(quoted), match => match[1])
    steps.set(name, all)
    origins.set(name, new Set(all.filter(origin => parameters.has(origin))))
  }
  const placeholders = new Map(Array.from(text.matchAll(placeholder), ([, newer, older, target]) => [newer ?? older, target]))
  return { parameters, others, origins, steps, placeholders }
}

/** Returns the call that a node comes from. The exporter's optimizer records none for the nodes that it rewrites. */
export function callOf({ metadataProps }: NodeProto, { placeholders }: ModuleTensors): Call | undefined {
  const text = (key: string) => metadataProps.find(p => p.key === key)?.value.slice(0, MAX_CALL) ?? ''
  const [, name, operator, args] = /^%(\w+) : .*?target=torch\.ops\.aten\.(\w+)[\w.]*\]\(args = \((.*)\), kwargs/.exec(text(CALL)) ?? []
  if (name === undefined) return undefined
  const tensors = [...args.matchAll(/%(\w+)/g)].flatMap(match => placeholders.get(match[1]) ?? [])
  return { name, operator, args, tensors, module: [...text(SCOPES).matchAll(quoted)].at(-2)?.[1] ?? '' }
}
