// Finds the files that make up a model or a run, so that a node on another machine can read them as if they were its own.
import { existsSync, statSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { listFolder } from '../../files/projects/index.ts'
import { bundleOnnx } from '../../models/index.ts'
import { sourceFilesOf } from '../../training/engines/pytorch/index.ts'
import { filesOfCaffeModel } from '../../training/index.ts'
import { parseModuleName, RESULT_FILE } from '../../training/names/pytorch.ts'
import type { UploadArchive } from './archive.ts'
import { isReadFromRun } from './run-files.ts'

/** Adds a model's file and the files that it refers to. @param model - an absolute path, which may end in `.py:FUNCTION` */
export async function addModel(archive: UploadArchive, model: string, signal: AbortSignal | undefined): Promise<void> {
  if (parseModuleName(model) !== undefined) {
    for (const path of await sourceFilesOf(model)) await archive.addFile(path)
  } else if (/\.onnx$/i.test(model)) {
    const location = `${basename(model)}.data`
    const bundle = await bundleOnnx(model, { location, signal })
    archive.addContent(model, bundle.model)
    if (bundle.data !== undefined) archive.addContent(join(dirname(model), location), bundle.data)
  } else {
    await archive.addFile(model)
    // The node looks for these next to the file that names them.
    for (const path of /\.(prototxt|solverstate)$/i.test(model) ? await filesOfCaffeModel(model) : [])
      await archive.addFile(join(dirname(model), basename(path)), path)
  }
  // The copy of a model in a run folder is recognized by the run's metrics, and uses the files next to it.
  const metrics = join(dirname(model), '..', 'metrics.jsonl')
  if (basename(dirname(model)) !== 'model' || !existsSync(metrics)) return
  archive.addContent(metrics, new Uint8Array())
  await addFiles(archive, dirname(model), name => name !== basename(model) && !name.startsWith('.'))
}

/** Adds a trained model, which may be a run folder or a file in one. */
export async function addTrainedModel(archive: UploadArchive, model: string, signal: AbortSignal | undefined): Promise<void> {
  const folder = runFolderOf(model)
  if (folder === undefined) return await addModel(archive, model, signal)
  await addFiles(archive, folder, isReadFromRun)
  if (existsSync(join(folder, 'model.onnx'))) await addModel(archive, join(folder, 'model.onnx'), signal)
}

/** Returns the URI of the data that a run was trained on, as it was given on this machine. */
export async function dataOfRun(model: string): Promise<string | undefined> {
  const config = join(runFolderOf(model) ?? dirname(model), 'config.json')
  return existsSync(config) ? JSON.parse(await readFile(config, 'utf8')).spec?.data : undefined
}

/** Adds the files of a folder and its subfolders. Links are replaced by the files that they lead to. */
export async function addFiles(archive: UploadArchive, folder: string, accepts: (name: string) => boolean = () => true): Promise<void> {
  archive.addFolder(folder, [])
  for (const { path, type } of await listFolder(folder, ({ path }) => accepts(path))) {
    if (type !== 'folder') await archive.addFile(join(folder, path))
  }
}

function runFolderOf(model: string): string | undefined {
  if (basename(model) === RESULT_FILE) return dirname(model)
  return statSync(model, { throwIfNoEntry: false })?.isDirectory() ? model : undefined
}
