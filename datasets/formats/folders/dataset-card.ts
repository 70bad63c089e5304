// The README.md of a Hugging Face dataset declares its configurations, which are alternatives, and the files of each one's splits
// (https://huggingface.co/docs/hub/datasets-manual-configuration).
import { posix } from 'node:path'
import { z } from 'zod'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { Glob } from '../../storage/glob.ts'
import type { FileEntry, Listing } from '../../storage/types.ts'
import { isAudioName, isImageName } from '../media.ts'
import { isAuxiliary, noteIgnored, splitOf } from '../split-files.ts'
import { listNames, quote } from '../tables/common.ts'
import type { IndexContext } from '../types.ts'

const MAX_CARD_BYTES = 2 ** 24
const FRONT_MATTER = /^\s*---\r?\n(.*?)\r?\n---/s

const name = z.union([z.string(), z.number()]).transform(String)
const patterns = z.union([z.string().transform(pattern => [pattern]), z.array(z.string())])
const configSchema = z.object({
  config_name: name,
  default: z.boolean().optional(),
  data_dir: z.string().optional(),
  data_files: z
    .union([patterns.transform(path => [{ split: undefined, path }]), z.array(z.object({ split: name, path: patterns }))])
    .optional()
})
const cardSchema = z.object({ configs: z.array(configSchema).optional().catch(undefined), dataset_info: z.unknown().optional() })

type Config = z.infer<typeof configSchema>

/** The files of a configuration by the name of their split, which is undefined if the card leaves it to their paths. */
type Splits = Map<string | undefined, FileEntry[]>

/**
 * Returns the listing with only the files of one configuration: the one that the option `config` names, or else the default.
 *
 * @throws InvalidParametersError if the folder has several configurations or training splits, and nothing chooses among them
 */
export async function withDeclaredFiles(listing: Listing, context: IndexContext): Promise<Listing> {
  const card = listing.kind === 'folder' ? listing.files.find(file => file.name === 'README.md') : undefined
  if (card === undefined) return listing
  const data = listing.files.filter(file => !isAuxiliary(file))
  const configs = (await readConfigs(card, context)).map(config => ({ ...config, splits: splitsOf(config, data) }))
  // A download may have only some of the configurations.
  const present = configs.filter(config => config.splits.size > 0)
  if (present.length === 0) return listing
  const names = listNames(
    'configuration',
    present.map(config => quote(config.config_name))
  )
  const wanted = context.options.text('config')
  const byDefault = present.find(config => config.default) ?? present.find(config => config.config_name === 'default')
  const chosen =
    wanted === undefined ? (present.length === 1 ? present[0] : byDefault) : present.find(config => config.config_name === wanted)
  if (wanted === undefined && present.length === 1 && isAsPathsSay(present[0].splits, data)) return listing
  if (context.useNewTableRule?.(3) === false) return listing
  if (chosen === undefined) {
    const problem = wanted === undefined ? 'which are alternatives' : `but not ${quote(wanted)}`
    throw new InvalidParametersError(`${card.displayName} declares ${names}, ${problem}; choose one with --data-option config=NAME`)
  }
  if (wanted === undefined && present.length > 1) {
    context.note(
      `${card.displayName} declares ${names}; ${quote(chosen.config_name)} is read, and --data-option config=NAME chooses another`
    )
  }
  const used = chooseSplits(chosen.splits, card)
  const folders = new Set([...used.keys()].filter(file => isImageName(file.name) || isAudioName(file.name)).map(folderOf))
  const describesUsed = (file: FileEntry) =>
    /(^|\/)metadata\.\w+$/.test(file.name) && [...folders].some(folder => folder.startsWith(folderOf(file)))
  const ofOthers = new Set(present.flatMap(config => (config === chosen ? [] : [...config.splits.values()].flat())))
  const skipped = data.filter(file => !used.has(file) && !ofOthers.has(file) && !describesUsed(file))
  noteIgnored(skipped, `not in the splits that are read from ${card.displayName}`, context)
  const files = listing.files.flatMap(file => used.get(file) ?? (describesUsed(file) ? file : []))
  return { ...listing, files }
}

async function readConfigs(card: FileEntry, { storage, signal }: IndexContext): Promise<Config[]> {
  const text = new TextDecoder().decode(await storage.read(card, 0, Math.min(card.size, MAX_CARD_BYTES), { signal }))
  const header = FRONT_MATTER.exec(text)?.[1] ?? ''
  if (!header.includes('config_name')) return []
  const document = (await import('yaml')).parseDocument(header, { uniqueKeys: false })
  if (document.errors.length > 0) throw new MalformedError(`${card.displayName} does not begin with valid YAML; correct its header`)
  const { configs, dataset_info: infos } = cardSchema.safeParse(document.toJS()).data ?? {}
  // Older cards only name the configurations, and each has a folder of its name.
  const named = z.array(z.object({ config_name: name })).safeParse(infos).data ?? []
  return configs ?? named.map(({ config_name }) => ({ config_name, data_dir: config_name }))
}

function splitsOf({ data_dir: folder = '', data_files: declared }: Config, files: FileEntry[]): Splits {
  const splits: Splits = new Map()
  for (const { split, path } of declared ?? [{ split: undefined, path: ['**'] }]) {
    const globs = path.map(pattern => new Glob(posix.join('.', folder, pattern)))
    const own = files.filter(file => globs.some(glob => glob.matches(file.name)))
    if (own.length > 0) splits.set(split, [...(splits.get(split) ?? []), ...own])
  }
  return splits
}

/** Returns whether the declared splits have all files, and are the ones that their paths name. */
function isAsPathsSay(splits: Splits, files: FileEntry[]): boolean {
  if (new Set([...splits.values()].flat()).size < files.length) return false
  if (splits.has(undefined)) return true
  const roles = [...splits.keys()].map(split => splitOf(split!))
  const isNamed = [...splits.values()].every((own, i) => own.every(file => splitOf(file.name) === roles[i]))
  return isNamed && new Set(roles).size === roles.length && (roles.length === 1 || roles.includes('train'))
}

/** Maps each file of the training and the test split to the same file with its split. */
function chooseSplits(splits: Splits, card: FileEntry): Map<FileEntry, FileEntry> {
  const undeclared = splits.get(undefined)
  if (undeclared !== undefined) return new Map(undeclared.map(file => [file, file]))
  const names = [...splits.keys()] as string[]
  const namedAs = (role: string) => (names.includes(role) ? [role] : names.filter(split => splitOf(split) === role))
  const [train, second] = names.length === 1 ? names : namedAs('train')
  if (train === undefined || second !== undefined) {
    throw new InvalidParametersError(
      `${card.displayName} declares ${listNames('split', names.map(quote))}, but no single one for training; ` +
        'name the files of one with --data, and of another with --test-data'
    )
  }
  const [test] = [...namedAs('validation'), ...namedAs('test')].filter(split => split !== train)
  const marked = (files: FileEntry[] | undefined, split: 'train' | 'test') => (files ?? []).map(file => [file, { ...file, split }] as const)
  return new Map([...marked(test === undefined ? [] : splits.get(test), 'test'), ...marked(splits.get(train), 'train')])
}

function folderOf({ name }: FileEntry): string {
  return name.slice(0, name.lastIndexOf('/') + 1)
}
