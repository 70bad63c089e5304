import { DEFAULT_INPUT } from '../basic-dataset.ts'
import { createTokenizer, readTokenizerFile, tokenizerError } from '../formats/text/tokenizer.ts'
import type { Columns } from '../formats/types.ts'
import { printable } from '../options.ts'
import type { TensorSpec } from '../types.ts'
import { stackArrays } from './array.ts'
import type { BadRecord, Encoding } from './types.ts'

export const DEFAULT_MAX_LENGTH = 512
/** A limit must leave space for the special tokens of a pair of texts. */
const MAX_LENGTHS = { min: 8, max: 2 ** 20 }
/** The number of records that are tokenized to learn how long the texts are. */
const SAMPLE_RECORDS = 1024

/** Everything that is needed to tokenize new texts in the same way. */
export interface TextSettings {
  /** One column, or the two columns of a pair. */
  fields: string[]
  /** The whole text of the tokenizer.json. */
  tokenizer: string
  vocabulary: number
  /** The greatest number of tokens in a sample, including the special ones. */
  maxLength: number
  padding: number
  /** Whether the model also gets `token_type_ids`. */
  typeIds: boolean
}

/** Tokenizes a text or a pair of texts with a Hugging Face tokenizer, and pads each batch to its longest sample. */
export const textEncoding: Encoding<TextSettings> = {
  name: 'text',

  accepts: (fields, options) => options.has('tokenizer') && fields.length <= 2 && fields.every(field => field.type === 'string'),

  async plan(chosen, records, context) {
    const { options, note } = context
    const { json, vocabulary, padId, maxLength: ownLength, wordPiece } = (await readTokenizerFile(context))!
    const fields = chosen.map(field => field.name)
    const given = options.integer('max-length', MAX_LENGTHS.min, MAX_LENGTHS.max)
    const limit = given ?? ownLength ?? DEFAULT_MAX_LENGTH
    const padding = options.integer('pad-id', 0, vocabulary - 1) ?? padId ?? 0
    const { ids, columns } = await records.sample(fields, SAMPLE_RECORDS)
    const encoded = await (await createTokenize(json, fields, limit + 1))(columns, ids.length)
    const longest = Math.max(...encoded.map(encoding => encoding.getLength()))
    // A model with a fixed number of positions is padded to the limit, so a limit far above the texts' lengths slows and hinders training.
    const maxLength = given ?? Math.min(limit, Math.max(MAX_LENGTHS.min, 2 * longest))
    if (maxLength < limit) {
      const found = `the longest of ${ids.length} sampled texts has ${longest} tokens`
      note(`${found}, so any text is cut off at ${maxLength}; --data-option max-length=N changes that`)
    }
    const cut = encoded.filter(encoding => encoding.getLength() > maxLength).length
    if (cut > 0) {
      const texts = `${cut} of ${ids.length} sampled texts in '${printable(fields.join("', '"))}'`
      note(`${texts} have more than ${maxLength} tokens and are cut off; --data-option max-length=N changes that`)
    }
    return { fields, tokenizer: json, vocabulary, maxLength, padding, typeIds: fields.length === 2 || wordPiece }
  },

  tensors({ vocabulary, maxLength, padding, typeIds }, name) {
    const standard = name === DEFAULT_INPUT || name === 'input_ids'
    const others = ['attention_mask', ...(typeIds ? ['token_type_ids'] : [])]
    const tensors: TensorSpec[] = [
      { name: standard ? 'input_ids' : name, type: 'int32', shape: [-1], vocabulary, ...(padding !== 0 && { padding }) },
      ...others.map((other): TensorSpec => ({ name: standard ? other : `${name}_${other}`, type: 'int32', shape: [-1] }))
    ]
    return { tensors, limits: [maxLength] }
  },

  async create({ fields, tokenizer, maxLength, padding, typeIds }) {
    const tokenize = await createTokenize(tokenizer, fields, maxLength)
    const check = async (columns: Columns, count: number): Promise<BadRecord[]> =>
      Array.from({ length: count }).flatMap((_, index) =>
        fields.every(field => columns[field]![index] === null) ? [{ index, reason: 'the text is missing' }] : []
      )
    return {
      check,
      async encode(columns, { length: count }) {
        const encoded = await tokenize(columns, count)
        const stack = (rows: number[][], fill: number) => {
          const values = rows.map(row => ({ data: Int32Array.from(row), shape: [row.length] }))
          return stackArrays(values, count, { type: 'int32', shape: [-1], padding: fill }, [])
        }
        const ids = encoded.map(encoding => encoding.getIds())
        const rest = [ids.map(row => row.map(() => 1)), ...(typeIds ? [encoded.map(encoding => encoding.getTypeIds())] : [])]
        return { tensors: [stack(ids, padding), ...rest.map(rows => stack(rows, 0))], bad: await check(columns, count) }
      }
    }
  }
}

async function createTokenize(json: string, fields: string[], maxLength: number) {
  const tokenizer = await createTokenizer(json, maxLength)
  return async (columns: Columns, count: number) => {
    const encode = (index: number) => {
      const [first, second] = fields.map(field => String(columns[field]![index] ?? ''))
      return tokenizer.encode(first!, second, { addSpecialTokens: true })
    }
    try {
      return await Promise.all(Array.from({ length: count }, (_, index) => encode(index)))
    } catch (cause) {
      throw tokenizerError(cause)
    }
  }
}
