// The kinds of training jobs that an option can apply to.
import type { Declaration, Declarations, ModelKind } from './declarations.ts'

/** The names of each kind, in the singular and in the plural. */
const KIND_NAMES: Record<ModelKind, [string, string]> = {
  onnx: ['a built-in, YAML or ONNX model', 'built-in, YAML and ONNX models'],
  caffe: ['a Caffe net', 'Caffe nets'],
  module: ['a PyTorch module', 'PyTorch modules'],
  keras: ['a Keras model', 'Keras models'],
  script: ['a script', 'scripts'],
  engine: ['a model of another engine', 'other engines']
}

const KINDS = Object.keys(KIND_NAMES) as ModelKind[]

export function allKindsExcept(...kinds: ModelKind[]): ModelKind[] {
  return KINDS.filter(kind => !kinds.includes(kind))
}

/** The kinds of jobs whose training loop gradmesh runs. */
export const NOT_SCRIPTS: readonly ModelKind[] = allKindsExcept('script')

export function appliesTo(option: Declaration, kind: ModelKind): boolean {
  return option.appliesTo?.includes(kind) ?? true
}

function listed(kinds: readonly ModelKind[]): string {
  const names = kinds.map(kind => KIND_NAMES[kind][1])
  return names.length === 1 ? names[0] : `${names.slice(0, -1).join(', ')} and ${names.at(-1)}`
}

/** Returns words such as `only for scripts` or `not for scripts`, whichever is shorter. */
function scopeOf(kinds: readonly ModelKind[]): string {
  const others = allKindsExcept(...kinds)
  return others.length < kinds.length ? `not for ${listed(others)}` : `only for ${listed(kinds)}`
}

/** Says why an option is refused for a kind of job, and what to do. @param name - the flag or the field that the user gave */
export function refusalOf(name: string, { appliesTo: kinds = KINDS, instead }: Declaration, kind: ModelKind): string {
  const refusal = `${name} does not apply to ${KIND_NAMES[kind][0]}`
  if (instead?.[kind] !== undefined) return `${refusal}; ${instead[kind]}`
  if (kinds.length <= KINDS.length / 2) return `${refusal}; it is ${scopeOf(kinds)}`
  if (kind === 'script') return `${refusal}, which decides that itself; remove it, and put the script's own arguments after --`
  return `${refusal}; remove it`
}

/** Returns the options with the kinds of jobs that they apply to added to their help, before its link to the manual. */
export function withKindsInHelp(options: Declarations): Declarations {
  const described = (option: Declaration): Declaration => {
    if (option.appliesTo === undefined) return option
    return { ...option, help: option.help.replace(/( \(docs\/[^)]*\))?$/, `; ${scopeOf(option.appliesTo)}$1`) }
  }
  return Object.fromEntries(Object.entries(options).map(([name, option]) => [name, described(option)]))
}
