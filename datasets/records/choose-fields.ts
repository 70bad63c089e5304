import { InvalidParametersError, nearest } from '../../common/index.ts'
import { DEFAULT_INPUT } from '../basic-dataset.ts'
import { describesRecording } from '../formats/media.ts'
import { LABEL_NAMES } from '../formats/tables/label-column.ts'
import { type Field, holdsBytes, type IndexContext } from '../formats/types.ts'
import { printable, type UriOptions } from '../options.ts'
import type { InferenceHints } from '../types.ts'

/** The columns that Hugging Face's tokenizers write. Each becomes an input of the same name. */
const TOKEN_INPUTS = ['input_ids', 'attention_mask', 'token_type_ids']
const TEXT_NAMES = ['text', 'sentence', 'content', 'review']
/** The number of column names that a message lists. */
const LISTED_NAMES = 12

/** One input of the model and the fields that it is made from. */
export interface InputFields {
  name: string
  fields: Field[]
}

export interface ChosenFields {
  inputs: InputFields[]
  labels: Field[]
}

/**
 * Chooses the fields for the labels and for each input, from the options `label` and `input` or else from the fields' roles, types and
 * names.
 *
 * @param source - names the data in messages
 * @param group - the column of `--split-by`, which is an input only if the option `input` names it
 */
export function chooseFields(fields: Field[], source: string, context: IndexContext & InferenceHints, group?: Field): ChosenFields {
  const { options } = context
  const columns = (list: string): Field[] => findFields(fields, list, source)
  const named = options.all('label').flatMap(columns)
  const labels = named.length > 0 ? named : defaultLabels(fields)
  if (labels.length === 0 && !context.labelsOptional) {
    throw new InvalidParametersError(
      `${source} has no column named label or target; choose one of ${listNames(fields)} with --label COLUMN`
    )
  }
  if (group !== undefined && labels.includes(group)) {
    throw new InvalidParametersError(
      `--split-by ${printable(group.name)} would hold out whole labels; name the column of the groups instead`
    )
  }
  const others = fields.filter(field => !labels.includes(field) && field !== group)

  const inputs = givenInputs(fields, source, options)
  if (inputs.length > 0) return { inputs, labels }

  const dropped = options.all('ignore').flatMap(columns)
  const candidates = others.filter(field => !dropped.includes(field))
  const choose = (some: Field[]) => defaultInputs(some, options.has('tokenizer'))
  let chosen = choose(candidates)
  // Table rules 1 and 2 take any column of numbers for a feature.
  const sound = candidates.find(field => field.type === 'audio')
  const isFeature = ({ type, elements, name }: Field) =>
    type !== 'string' && (type !== 'number' || (elements === 'float' && !describesRecording(name)))
  const isTable =
    !options.has('tokenizer') && chosen[0].fields.every(field => field.role === undefined && !holdsBytes(field) && !isFeature(field))
  if (sound !== undefined && isTable && context.useNewTableRule?.(3) !== false) chosen = choose([sound])
  // Table rules 1 leave out a column of sounds.
  const isSoundColumn = chosen[0].fields.some(field => field.type === 'audio' && field.role === undefined)
  if (isSoundColumn && context.useNewTableRule?.() === false) chosen = choose(candidates.filter(field => field.type !== 'audio'))
  // A forecast takes the past of its labels as input.
  if (chosen.some(input => input.fields.length === 0) && !options.has('horizon')) {
    throw new InvalidParametersError(
      `${source} has no column for the model's input besides the label; its columns are ${listNames(fields)}`
    )
  }
  const used = chosen.flatMap(input => input.fields)
  const unused = candidates.filter(field => !used.includes(field))
  if (unused.length > 0) context.note(`the model's input is ${listNames(used)}, without ${listNames(unused)}; choose others with --input`)
  return { inputs: chosen, labels }
}

/** Returns the inputs that the option `input` names. */
export function givenInputs(fields: Field[], source: string, options: UriOptions): InputFields[] {
  const given = options.all('input').map((text): InputFields => {
    const [name, list] = findField(fields, text) === undefined ? text.split(/=(.*)/s) : [text]
    return { name: list === undefined ? DEFAULT_INPUT : name!, fields: findFields(fields, list ?? text, source) }
  })
  return [...Map.groupBy(given, input => input.name)].map(([name, parts]) => ({ name, fields: parts.flatMap(part => part.fields) }))
}

/** Finds the fields in a list of names that are separated by commas. */
export function findFields(fields: Field[], list: string, source: string): Field[] {
  const whole = findField(fields, list)
  return whole !== undefined ? [whole] : list.split(',').map(name => findField(fields, name) ?? missingColumn(name, fields, source))
}

export function defaultInputs(fields: Field[], hasTokenizer: boolean): InputFields[] {
  const single = (chosen: Field[]) => [{ name: DEFAULT_INPUT, fields: chosen }]
  const byRole = fields.filter(field => field.role === 'input')
  if (byRole.length > 0) return byRole.length === 1 ? single(byRole) : byRole.map(field => ({ name: field.name, fields: [field] }))
  const texts = fields.filter(field => field.type === 'string')
  if (hasTokenizer && texts.length > 0) {
    const text = texts.find(field => TEXT_NAMES.includes(field.name.toLowerCase()))
    return single(text !== undefined ? [text] : texts.slice(0, 2))
  }
  const image = fields.find(field => field.type === 'image' || field.pixels !== undefined)
  if (image !== undefined) return single([image])
  const arrays = fields.filter(field => field.type === 'array')
  const tokens = TOKEN_INPUTS.flatMap(name => arrays.filter(field => field.name === name))
  if (tokens[0]?.name === TOKEN_INPUTS[0]) return tokens.map(field => ({ name: field.name, fields: [field] }))
  if (arrays.length > 0) return single([arrays.find(field => field.name === 'features') ?? arrays[0]!])
  // A table of features may include the sounds that they were computed from.
  const hasNumbers = fields.some(field => field.type === 'number')
  const sound = fields.find(field => field.type === 'audio' && (field.isDeclaredSound || !hasNumbers))
  return single(sound !== undefined ? [sound] : fields.filter(field => !holdsBytes(field)))
}

/** Returns the field that is the label by its role or name, if there is one. */
export function defaultLabels(fields: Field[]): Field[] {
  const byName = LABEL_NAMES.flatMap(name => fields.filter(field => field.name.toLowerCase() === name))
  const label = fields.find(field => field.role === 'label') ?? byName[0] ?? fields.find(field => field.classes?.names !== undefined)
  return label === undefined ? [] : [label]
}

/** Finds a field by its name, or else by the name in another case or Unicode normal form, if only one field matches in that way. */
export function findField(fields: Field[], name: string): Field | undefined {
  const similar = fields.filter(field => looseName(field.name) === looseName(name))
  return fields.find(field => field.name === name) ?? (similar.length === 1 ? similar[0] : undefined)
}

export function looseName(name: string): string {
  return name.normalize().trim().toLowerCase()
}

function missingColumn(name: string, fields: Field[], source: string): never {
  const names = fields.map(field => printable(field.name))
  const advice = nearest(name, names) || `; its columns are ${listNames(fields)}`
  throw new InvalidParametersError(`${source} has no column '${printable(name)}'${advice}`)
}

/** Lists the first and the last names, because a table's label is usually at one of its ends. */
export function listNames(fields: { name: string }[]): string {
  const names = fields.map(field => `'${printable(field.name)}'`)
  if (names.length <= LISTED_NAMES) return names.join(', ')
  const half = LISTED_NAMES / 2
  return `${names.slice(0, half).join(', ')}, … (${names.length - LISTED_NAMES} more), ${names.slice(-half).join(', ')}`
}
