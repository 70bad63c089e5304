import { existsSync } from 'node:fs'
import { readFile, writeFile } from 'node:fs/promises'
import { extname } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import {
  buildModel,
  caffeData,
  caffeModel,
  convertRunningSums,
  type Description,
  declaredShape,
  describeModel,
  describeWithValues,
  exportModel,
  type Graph,
  initialise,
  loadNamedWeights,
  loadWeights,
  modelInput,
  modelNames,
  openDescription,
  openOnnx,
  parameterLayout,
  parseModelName,
  parseNet,
  printJson,
  printText,
  printYaml,
  readWeights,
  settled,
  toCaffeNet,
  weightsForDescription
} from '../models/index.ts'

/** A model that was read from a file or built by name. */
export interface SourceModel {
  graph: Graph
  /** The layer description, or undefined if the model was read as a graph. */
  description?: Description
  /** The seed for random initial weights. */
  seed: number
  /** Phrases that describe what the file specifies but the graph cannot represent. */
  lost?: string[]
  /** What was loaded from a safetensors file, and warnings about the rest. */
  summary?: string[]
  notes?: string[]
}

/** Settings from the command line that complete or override those of the model. */
export interface ReadOptions {
  /** The shape of one sample. */
  input?: number[]
  classes?: number
  seed?: number
  /** The path of a `.safetensors` file, or of a `.caffemodel` file with the weights of a Caffe net. */
  weights?: string
}

/** The result of {@link writeModel}. */
export interface Written {
  paths: string[]
  /** Phrases that describe what the output format cannot represent. */
  lost: string[]
}

const MAX_NET_LENGTH = 16 * 1024 * 1024

/** The file extensions that {@link readModel} and {@link writeModel} support. */
export const modelEndings = ['.onnx', '.yaml', '.yml', '.json', '.prototxt'] as const

type Ending = (typeof modelEndings)[number]

function endingOf(path: string): Ending | undefined {
  const ending = extname(path).toLowerCase() as Ending
  return modelEndings.includes(ending) ? ending : undefined
}

/**
 * Reads a model from a file, or builds a built-in model by name.
 *
 * @throws InvalidParametersError or MalformedError, naming the file and the position in it
 */
export async function readModel(from: string, path: string, settings: ReadOptions): Promise<SourceModel> {
  const named = extname(settings.weights ?? '').toLowerCase() === '.safetensors' ? settings.weights : undefined
  const model = await readFormat(from, path, named === undefined ? settings : { ...settings, weights: undefined })
  if (named !== undefined) {
    const { readNamedWeights } = await import('../training/index.ts')
    Object.assign(model, loadNamedWeights(model.graph, await readNamedWeights(named)))
  }
  if (endingOf(from) === '.prototxt') convertRunningSums(model.graph)
  return model
}

async function readFormat(from: string, path: string, settings: ReadOptions): Promise<SourceModel> {
  const { input, classes, seed, weights } = settings
  const ending = endingOf(from)
  if (weights !== undefined && ending !== '.prototxt')
    throw new InvalidParametersError(`--weights requires a Caffe net (.prototxt) or a .safetensors file, but the model is ${from}`)
  switch (ending) {
    case '.onnx':
      return { graph: await openOnnx(path, input === undefined ? {} : { sample: input, labelled: true }), seed: seed ?? 1 }
    case '.yaml':
    case '.yml':
    case '.json': {
      const { build, model, ...rest } = await openDescription(path)
      const open = { shape: input, classes }
      return { graph: build(open), description: { ...rest, model: settled(model, open) }, seed: seed ?? rest.seed ?? 1 }
    }
    case '.prototxt':
      return { ...(await readNet(path, input, weights)), seed: seed ?? 1 }
    default:
      return fromZoo(from, settings)
  }
}

function fromZoo(from: string, { input, classes, seed }: ReadOptions): SourceModel {
  if (/[\\/]|\.\w+$/.test(from) && !modelNames.includes(from)) {
    throw new InvalidParametersError(
      `'${from.slice(0, 200)}' is not a model: give the name of a built-in model, or a file that ends in ${modelEndings.join(', ')}`
    )
  }
  const { name, options } = parseModelName(from)
  const usual = modelInput(name)
  const made = { shape: input ?? usual.shape, classes: classes ?? usual.classes }
  const model = describeModel(name, made, options)
  return { graph: buildModel(name, made, options), description: { model }, seed: seed ?? 1 }
}

async function readBytes(path: string): Promise<Uint8Array> {
  try {
    return await readFile(path)
  } catch (error) {
    throw new InvalidParametersError(`${path} cannot be read (${(error as NodeJS.ErrnoException).code})`, { cause: error })
  }
}

async function readNet(path: string, input?: number[], weights?: string): Promise<Pick<SourceModel, 'graph' | 'lost'>> {
  const text = new TextDecoder().decode(await readBytes(path))
  if (text.length > MAX_NET_LENGTH)
    throw new InvalidParametersError(`${path} has ${text.length} characters; a net has at most ${MAX_NET_LENGTH}`)
  const net = parseNet(text, path)
  const shape = input ?? declaredShape(net)
  if (shape === undefined) {
    throw new InvalidParametersError(`${path} does not specify the shape of its samples; give it, for example with --input 3,227,227`)
  }
  // The mean file is part of the dataset and only training loads it, so the mean is zero here.
  const { meanFile } = caffeData(net, 'TEST')
  const { graph, test, train } = caffeModel(net, { shape, mean: () => new Float32Array(shape.reduce((a, b) => a * b, 1)) })
  if (weights !== undefined) loadWeights(test, [graph], readWeights(await readBytes(weights), weights), weights)
  const losses = new Set(train.layers.map(layer => layer.string('type')).filter(type => /Loss$/.test(type) && type !== 'SoftmaxWithLoss'))
  const lost = [
    ...(meanFile === undefined ? [] : [`the mean of its mean_file '${meanFile}'`]),
    ...Array.from(losses, type => `its ${type}: choose the loss with --loss`)
  ]
  return { graph, lost }
}

/**
 * Writes a model in the format given by the path's extension. The weights of a Caffe net go into a `.caffemodel` file next to it.
 *
 * @throws InvalidParametersError naming the layer or node that the format cannot express
 */
export async function writeModel(source: SourceModel, path: string, options: { force?: boolean }): Promise<Written> {
  const ending = endingOf(path)
  if (ending === undefined)
    throw new InvalidParametersError(`cannot tell the output format of '${path}': the name must end in one of ${modelEndings.join(', ')}`)
  const { graph, description, seed, lost: before = [] } = source
  const hasWeights = [...graph.parameters.values()].some(p => p.filler.type === 'given')
  const paths = ending === '.prototxt' && hasWeights ? [path, path.replace(/\.prototxt$/i, '.caffemodel')] : [path]
  for (const made of paths) {
    if (existsSync(made) && options.force !== true) throw new InvalidParametersError(`${made} exists; --force overwrites it`)
  }
  if (ending === '.onnx') {
    const layout = parameterLayout(graph)
    const arena = new Float32Array(layout.total)
    initialise(layout, seed, arena)
    await writeFile(path, exportModel(graph, layout, arena))
    return { paths, lost: description?.training === undefined ? before : [...before, 'the training settings'] }
  }
  const { graph: built, ...described }: Description & { graph: Graph } =
    description === undefined ? describeWithValues(graph) : { graph, ...description }
  if (ending === '.prototxt') {
    const text = printText(toCaffeNet(described.model))
    await writeFile(path, text)
    if (hasWeights) {
      const { train } = caffeModel(parseNet(text, path), { shape: graph.types.get(graph.inputs[0])!.shape.slice(1) as number[] })
      await writeFile(paths[1], weightsForDescription(train, built, seed))
    }
    const { training } = described
    const loss = training?.loss
    return {
      paths,
      lost: [
        ...before,
        ...(training === undefined ? [] : ['the training settings, which Caffe keeps in a solver file']),
        ...(loss === undefined || loss === 'softmax-ce' ? [] : [`its loss '${loss}': the net has SoftmaxWithLoss`])
      ]
    }
  }
  await writeFile(path, ending === '.json' ? printJson(described) : printYaml(described))
  return { paths, lost: hasWeights ? [...before, 'the weights'] : before }
}
