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

/** A model as a file or the zoo has it. */
export interface SourceModel {
  graph: Graph
  /** What described it; undefined where it came as a graph. */
  description?: Description
  /** Of what is random in its first values. */
  seed: number
  /** What its file says and the graph does not have, in words. */
  lost?: string[]
}

/** What the user says of a model where it leaves that open. */
export interface ModelQuestion {
  /** Of one sample. */
  input?: number[]
  classes?: number
  seed?: number
  /** Path of a `.caffemodel` with the values of a net of Caffe's. */
  weights?: string
}

/** What {@link writeModel} did. */
export interface Written {
  paths: string[]
  /** What the form has no place for, in words. */
  lost: string[]
}

const MAX_NET = 16 * 1024 * 1024

/** What {@link readModel} and {@link writeModel} know by their endings. */
export const modelEndings = ['.onnx', '.yaml', '.yml', '.json', '.prototxt'] as const

type Ending = (typeof modelEndings)[number]

function endingOf(path: string): Ending | undefined {
  const ending = extname(path).toLowerCase() as Ending
  return modelEndings.includes(ending) ? ending : undefined
}

/**
 * A model of the zoo by its name, or from a file.
 *
 * @throws InvalidParametersError, MalformedError naming the file and the place
 */
export async function readModel(from: string, path: string, question: ModelQuestion): Promise<SourceModel> {
  const { input, classes, seed, weights } = question
  const ending = endingOf(from)
  if (weights !== undefined && ending !== '.prototxt')
    throw new InvalidParametersError(`--weights goes with a net of Caffe's (.prototxt); ${from} has values of its own, or takes none`)
  switch (ending) {
    case '.onnx':
      return { graph: await openOnnx(path, input === undefined ? {} : { sample: input, labelled: true }), seed: seed ?? 1 }
    case '.yaml':
    case '.yml':
    case '.json': {
      const { build, model, ...rest } = await openDescription(path)
      const open = { ...(input === undefined ? {} : { shape: input }), ...(classes === undefined ? {} : { classes }) }
      return { graph: build(open), description: { ...rest, model: settled(model, open) }, seed: seed ?? rest.seed ?? 1 }
    }
    case '.prototxt':
      return { ...(await readNet(path, input, weights)), seed: seed ?? 1 }
    default:
      return fromZoo(from, question)
  }
}

function fromZoo(from: string, { input, classes, seed }: ModelQuestion): SourceModel {
  if (/[\\/]|\.\w+$/.test(from) && !modelNames.includes(from)) {
    throw new InvalidParametersError(
      `'${from.slice(0, 200)}' is no model: give a name of the zoo, or a file that ends in ${modelEndings.join(', ')}`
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
  if (text.length > MAX_NET) throw new InvalidParametersError(`${path} has ${text.length} characters; a net has at most ${MAX_NET}`)
  const net = parseNet(text, path)
  const shape = input ?? declaredShape(net)
  if (shape === undefined) {
    throw new InvalidParametersError(`${path} does not say what shape its samples have; give it, for example with --input 3,227,227`)
  }
  // A mean is data, which training looks for: the net is shown without it.
  const { meanFile } = caffeData(net, 'TEST')
  const { graph, test, train } = caffeModel(net, { shape, mean: () => new Float32Array(shape.reduce((a, b) => a * b, 1)) })
  if (weights !== undefined) loadWeights(test, [graph], readWeights(await readBytes(weights), weights), weights)
  convertRunningSums(graph)
  const losses = new Set(train.layers.map(layer => layer.string('type')).filter(type => /Loss$/.test(type) && type !== 'SoftmaxWithLoss'))
  const lost = [
    ...(meanFile === undefined ? [] : [`the mean of its mean_file '${meanFile}'`]),
    ...Array.from(losses, type => `its ${type}: say with --loss what is minimised`)
  ]
  return { graph, lost }
}

/**
 * Writes a model in the form that the path's ending names; the values of a net of Caffe's go into a `.caffemodel` beside it.
 *
 * @throws InvalidParametersError naming the layer or node that it cannot express
 */
export async function writeModel(source: SourceModel, path: string, options: { force?: boolean }): Promise<Written> {
  const ending = endingOf(path)
  if (ending === undefined)
    throw new InvalidParametersError(`'${path}' ends in none of ${modelEndings.join(', ')}, which say what is written`)
  const { graph, description, seed, lost: before = [] } = source
  const valued = [...graph.parameters.values()].some(p => p.filler.type === 'given')
  const paths = ending === '.prototxt' && valued ? [path, path.replace(/\.prototxt$/i, '.caffemodel')] : [path]
  for (const made of paths) {
    if (existsSync(made) && options.force !== true) throw new InvalidParametersError(`${made} exists; --force overwrites it`)
  }
  if (ending === '.onnx') {
    const layout = parameterLayout(graph)
    const arena = new Float32Array(layout.total)
    initialise(layout, seed, arena)
    await writeFile(path, exportModel(graph, layout, arena))
    return { paths, lost: description?.training === undefined ? before : [...before, 'how it is trained'] }
  }
  const { graph: built, ...described }: Description & { graph: Graph } =
    description === undefined ? describeWithValues(graph) : { graph, ...description }
  if (ending === '.prototxt') {
    const text = printText(toCaffeNet(described.model))
    await writeFile(path, text)
    if (valued) {
      const { train } = caffeModel(parseNet(text, path), { shape: graph.types.get(graph.inputs[0])!.shape.slice(1) as number[] })
      await writeFile(paths[1], weightsForDescription(train, built, seed))
    }
    const { training } = described
    const loss = training?.loss
    return {
      paths,
      lost: [
        ...before,
        ...(training === undefined ? [] : ["how it is trained, which a solver's file says"]),
        ...(loss === undefined || loss === 'softmax-ce' ? [] : [`its loss '${loss}': the net has SoftmaxWithLoss`])
      ]
    }
  }
  await writeFile(path, ending === '.json' ? printJson(described) : printYaml(described))
  return { paths, lost: valued ? [...before, 'the values of its parameters'] : before }
}
