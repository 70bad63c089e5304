import { readSolverState } from '../../models/index.ts'
import { find, MAX_WEIGHTS_BYTES, readBytes, readCaffe } from './caffe-files.ts'
import { meanFiles } from './caffe-mean.ts'

/** Returns the paths of the existing files that a Caffe net, solver or solver state names, except for its data and initial weights. */
export async function filesOfCaffeModel(path: string): Promise<string[]> {
  const found = await Promise.all((await namesIn(path)).map(name => find(name, path)))
  return found.filter(file => file !== undefined)
}

async function namesIn(path: string): Promise<string[]> {
  if (path.endsWith('.solverstate')) return [readSolverState(await readBytes(path, MAX_WEIGHTS_BYTES), path).learnedNet]
  const files = await readCaffe(path)
  const nets = [files.solver?.train, files.solver?.test].flatMap(net => (net !== undefined && 'file' in net ? net.file : []))
  return [...nets, ...meanFiles(files)]
}
