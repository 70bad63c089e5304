import { createHash } from 'node:crypto'
import { isDeepStrictEqual } from 'node:util'
import { InvalidParametersError } from '../common/index.ts'
import { fromBasic } from './basic-dataset.ts'
import { openBuiltIn } from './built-in.ts'
import { inheritedOptions, isTrainingData } from './described-uri.ts'
import { describeDataset } from './description.ts'
import type { ImageSettings } from './encodings/image-settings.ts'
import { IGNORED_LABEL, type LabelSettings } from './encodings/labels.ts'
import { UriOptions } from './options.ts'
import { sameLayout } from './records/described-inputs.ts'
import { classMapOf, unknownClass } from './records/described-labels.ts'
import { withTransform } from './transforms/dataset.ts'
import { hasTransformOptions } from './transforms/options.ts'
import type { BasicSplit, Dataset, ModelDescription, OpenOptions, Split } from './types.ts'
import { joinUri, parseUri, type UriParts } from './uri.ts'

/** Opens a built-in dataset with the size, the scaling and the class numbers that a trained model expects. */
export async function openDescribedBuiltIn(uri: UriParts, description: ModelDescription, options: OpenOptions): Promise<Dataset> {
  const training = new Map(parseUri(description.data).options)
  const isTransform = (option: [string, string]) => hasTransformOptions(new UriOptions([option]))
  const changed = uri.options.find(option => isTransform(option) && training.get(option[0]) !== option[1])
  if (changed !== undefined) throw new InvalidParametersError(`the model decides how images are transformed; remove '${changed[0]}'`)
  const inherits = isTrainingData(uri, description) || uri.location === 'fables'
  const applies = (option: [string, string]) => inherits || uri.options.includes(option) || option[0] === 'ignore-label'
  const kept = inheritedOptions(uri, description).filter(option => applies(option) && !isTransform(option))
  const plain = await openBuiltIn({ ...uri, options: kept }, options)
  return { ...withModelClasses(withModelInput(plain, description), description, options.labels ?? 'described'), uri: joinUri(uri) }
}

function withModelInput(dataset: Dataset, { preprocessing, inputs }: ModelDescription): Dataset {
  const [input, second] = preprocessing.inputs
  const own = describeDataset(dataset).preprocessing.inputs[0]!
  if (second === undefined && input!.encoding === 'image' && own.encoding === 'image') {
    return isDeepStrictEqual(own.settings, input!.settings) ? dataset : withTransform(dataset, input!.settings as ImageSettings)
  }
  const { shape } = inputs[0]!
  if (second === undefined && input!.encoding === 'array' && sameLayout(shape, dataset.shape)) return dataset
  const kinds: Record<string, string> = { image: 'images', audio: 'WAV or FLAC files', array: `arrays of the shape [${shape.join(', ')}]` }
  const wanted = kinds[input!.encoding] ?? 'the columns of a table'
  const found = `${own.encoding === 'image' ? 'images' : dataset.positions === undefined ? 'arrays' : 'text'} of the shape [${dataset.shape.join(', ')}]`
  throw new InvalidParametersError(`the model takes ${wanted}, but '${dataset.format}' has ${found}`)
}

function withModelClasses(dataset: Dataset, description: ModelDescription, mode: NonNullable<OpenOptions['labels']>): Dataset {
  const model = description.preprocessing.label.settings as LabelSettings
  const source = `'${dataset.format}'`
  const isText = dataset.positions !== undefined
  const notes = [...(dataset.notes ?? [])]
  let map: number[] | undefined
  if (mode === 'described' || isText) {
    if (model.kind === 'target' || model.shape.length !== dataset.labels.shape.length) {
      throw new InvalidParametersError(`the labels of ${source} are ${isText ? 'characters' : 'classes'}, which the model does not predict`)
    }
    const names = dataset.classNames ?? Array.from({ length: dataset.classes }, (_, i) => String(i))
    map = classMapOf(names, model, source, note => notes.push(note)).map((index, i) => {
      if (index === undefined) throw unknownClass(names[i]!, model, source, isText ? 'character' : 'class')
      return index
    })
  }
  const adapt = (split: Split): BasicSplit => ({
    count: split.count,
    read(ids, into, labels) {
      split.read(ids, into, labels)
      const count = ids.length * (dataset.positions ?? 1)
      for (let i = 0; map !== undefined && i < count; i++) {
        labels[i] = map[labels[i]!] ?? IGNORED_LABEL
        if (isText) into[i] = map[into[i]!]!
      }
      if (mode === 'none') labels.fill(IGNORED_LABEL, 0, count)
    }
  })
  const { classNames: _, ...rest } = dataset
  const { classes, classNames } = mode === 'own' && !isText ? dataset : description
  const { name, shape } = description.inputs[0]!
  const digest = createHash('sha256').update(`${dataset.fingerprint.digest} ${mode} ${map}`).digest('hex')
  const fingerprint = { ...dataset.fingerprint, shape, classes, digest }
  const layout = { ...rest, shape, classes, ...(classNames && { classNames }), notes, fingerprint }
  const adapted = fromBasic({ ...layout, train: adapt(dataset.train), test: adapt(dataset.test) }, dataset.format, name)
  return { ...adapted, labelled: mode !== 'none', portable: false }
}
