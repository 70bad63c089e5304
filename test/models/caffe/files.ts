import { existsSync, readFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { fileURLToPath } from 'node:url'

/** The folder with Caffe's own model files, if it exists next to the project. The files are not part of the project. */
export const caffeFolder: string | undefined = find(dirname(dirname(dirname(dirname(fileURLToPath(import.meta.url))))))

function find(folder: string): string | undefined {
  for (let at = folder, up = 0; up < 4; at = dirname(at), up++) {
    const candidate = join(at, 'shared', 'caffe')
    if (existsSync(join(candidate, 'mnist', 'lenet_train_test.prototxt'))) return candidate
  }
  return undefined
}

/** Options for a test that needs those files. The test is skipped with a reason if they are missing. */
export const needsCaffeFiles = caffeFolder === undefined ? { skip: "Caffe's own model files do not lie beside the project" } : {}

export function caffeFile(name: string): string {
  return readFileSync(join(caffeFolder!, name), 'utf8')
}
