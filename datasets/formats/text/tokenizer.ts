import type { Tokenizer } from 'tokenizers'
import { InvalidParametersError, MalformedError, NotFoundError, parseJson, TooLargeError } from '../../../common/index.ts'
import { importOptional } from '../../optional.ts'
import { printable } from '../../options.ts'
import { joinLocation } from '../../storage/location.ts'
import type { InferenceHints } from '../../types.ts'
import type { IndexContext } from '../types.ts'

export const MAX_VOCABULARY = 2 ** 24
const MAX_FILE_BYTES = 2 ** 26
const PAD_TOKENS = ['[PAD]', '<pad>', '<|pad|>', '<|padding|>']

/** A Hugging Face `tokenizer.json`, and what can be learned from it without running it. */
export interface TokenizerFile {
  /** The file's whole text. */
  json: string
  /** The greatest token id plus one. */
  vocabulary: number
  /** The ids of the added tokens, which include the special ones. */
  added: Map<string, number>
  padId: number | undefined
  maxLength: number | undefined
  /** Whether it is the tokenizer of a BERT, whose models take `token_type_ids` even for a single text. */
  wordPiece: boolean
}

/** Reads the file that the option `tokenizer` names. It returns undefined without that option. */
export async function readTokenizerFile(context: IndexContext & InferenceHints): Promise<TokenizerFile | undefined> {
  const { options, storage, signal, tokenizerJson } = context
  if (tokenizerJson !== undefined) return parseTokenizer(tokenizerJson, "the model's tokenizer")
  const location = options.text('tokenizer')
  if (location === undefined) return undefined
  const file = await storage.stat(location, { signal })
  if (file === undefined) {
    const example = printable(location.endsWith('.json') ? 'tokenizer.json' : joinLocation(location, 'tokenizer.json'))
    throw new NotFoundError(`there is no file '${printable(location)}'; --tokenizer takes the path or URL of a file such as ${example}`)
  }
  if (file.size > MAX_FILE_BYTES)
    throw new TooLargeError(`${file.displayName} has ${file.size} bytes; a tokenizer may have ${MAX_FILE_BYTES}`)
  return parseTokenizer(new TextDecoder().decode(await storage.read(file, 0, file.size, { signal })), file.displayName)
}

export function parseTokenizer(json: string, name: string): TokenizerFile {
  try {
    const { model, added_tokens: tokens = [], padding, truncation } = parseJson(json)
    const added = new Map<string, number>(tokens.map(({ content, id }: { content: string; id: number }) => [content, id]))
    const ids: number[] = Array.isArray(model.vocab) ? [model.vocab.length - 1] : Object.values(model.vocab)
    const vocabulary = 1 + [...ids, ...added.values()].reduce((a, b) => Math.max(a, b))
    if (!Number.isInteger(vocabulary) || vocabulary < 2 || vocabulary > MAX_VOCABULARY) throw new Error(`it has ${vocabulary} tokens`)
    const padId = padding?.pad_id ?? PAD_TOKENS.map(token => added.get(token)).find(id => id !== undefined)
    return { json, vocabulary, added, padId, maxLength: truncation?.max_length, wordPiece: model.type === 'WordPiece' }
  } catch (cause) {
    const advice = "write one with tokenizer.save('tokenizer.json') or save_pretrained"
    throw new MalformedError(`${name}: is not a Hugging Face tokenizer.json; ${advice}`, { cause })
  }
}

/** Creates a tokenizer that does not pad, and that truncates only if `maxLength` is given. */
export async function createTokenizer(json: string, maxLength?: number): Promise<Tokenizer> {
  const { Tokenizer } = await importOptional('tokenizers', '--tokenizer', () => import('tokenizers'))
  try {
    const settings = parseJson(json)
    const truncation = maxLength && {
      direction: 'Right',
      strategy: 'LongestFirst',
      ...settings.truncation,
      max_length: maxLength,
      stride: 0
    }
    // With dropout, the same text would give different tokens each time.
    if (settings.model.dropout) settings.model.dropout = null
    return Tokenizer.fromString(JSON.stringify({ ...settings, padding: null, truncation: truncation ?? null }))
  } catch (cause) {
    throw tokenizerError(cause)
  }
}

export function tokenizerError(cause: unknown): Error {
  const reason = printable((cause as Error).message)
  return new InvalidParametersError(`the tokenizer failed (${reason}); check the file that --tokenizer names`, { cause })
}
