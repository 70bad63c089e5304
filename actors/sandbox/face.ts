/**
 * The `gradmesh` module as a deployed bundle sees it: the functions that define actors, the built-in actors and the errors. The other
 * exports exist but throw when called, so that one file can both define actors and be a program.
 */
import { InvalidParametersError } from '../../common/index.ts'

export * from '../../common/errors.ts'
export { actor, call, event, processActor } from '../definition.ts'

/** A handle needs only the name of a built-in actor, which a module above this one defines. */
export const Model = { name: 'gradmesh-model' }
export const Training = { name: 'gradmesh-training' }

function absent(name: string, instead = "the handler's context"): (...args: unknown[]) => never {
  return () => {
    throw new InvalidParametersError(`a deployed actor has no ${name}(); use ${instead} instead`)
  }
}

export const join = absent('join')
export const embed = absent('embed')
export const serve = absent('serve')
export const strategies = absent('strategies')
export const booleanOption = absent('booleanOption')
export const checkOptionNames = absent('checkOptionNames')
export const choiceOption = absent('choiceOption')
export const codecNamed = absent('codecNamed')
export const createReducer = absent('createReducer')
export const createRng = absent('createRng')
export const integerOption = absent('integerOption')
export const integerPower = absent('integerPower')
export const interruptedRound = absent('interruptedRound')
export const matmul = absent('matmul')
export const matricesOf = absent('matricesOf')
export const topK = absent('topK')
export const numberOption = absent('numberOption')
export const otherTrainers = absent('otherTrainers')
export const parseReductionOptions = absent('parseReductionOptions')
export const rankedTrainers = absent('rankedTrainers')
export const reducerAllreduces = absent('reducerAllreduces')
export const reducerSizes = absent('reducerSizes')
export const reductionOptionNames = absent('reductionOptionNames')
export const rounds = absent('rounds')
export const segmentOptimizer = absent('segmentOptimizer')
export const version = absent('version')
export const datasetNames = absent('datasetNames')
export const openDataset = absent('openDataset')
export const buildModel = absent('buildModel')
export const exportModel = absent('exportModel')
export const initialise = absent('initialise')
export const layers = absent('layers')
export const modelNames = absent('modelNames')
export const printYaml = absent('printYaml')
export const trainingGraph = absent('trainingGraph')
export const blockSchema = absent('blockSchema')
export const Coordinator = absent('Coordinator')
export const commonSpecFields = absent('commonSpecFields')
export const jobRecordCodec = absent('jobRecordCodec')
export const jobRecordFields = absent('jobRecordFields')
export const Node = absent('Node')
export const parseSpec = absent('parseSpec')
export const serveHttp = absent('serveHttp')
export const serveRuns = absent('serveRuns')
export const connect = absent('connect')
export const createActorToken = absent('createActorToken')
export const train = absent('train', "at(Training, name).call('submit', options)")
export const test = absent('test')
export const predict = absent('predict')
export const features = absent('features')
export const serveModel = absent('serveModel')
export const exportRun = absent('exportRun')
export const describeDataset = absent('describeDataset')
export const parseDescription = absent('parseDescription')
