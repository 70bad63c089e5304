/** What the submitting node has found in a PyTorch model. Code can give other results on another node, so each trainer compares its own. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { checkFormatVersion, invariant, MalformedError } from '../../../common/index.ts'
import type { OwnDataInfo } from './own-data.ts'

export const SIGNATURE_FILE = 'signature.json'
const SIGNATURE_VERSION = 1
/** Random initial values differ in their last bits between kinds of CPUs. */
const FROZEN_TOLERANCE = 1e-5

export interface Signature {
  /** A hash of the names and shapes of the parameters and buffers, and of the size of the optimizer's state. */
  layout: string
  /** The sum of the magnitudes of the frozen parameters, which each trainer builds for itself. */
  frozenSum: number
  /** What the job's checkpoints store about those parameters. */
  frozenValues?: Record<string, string> | undefined
  data?: OwnDataInfo | undefined
  /** The submitting node's findings, which every trainer follows. */
  findings?: string | undefined
}

export function writeSignature(folder: string, signature: Signature): Promise<void> {
  return writeFile(join(folder, SIGNATURE_FILE), JSON.stringify({ version: SIGNATURE_VERSION, ...signature }), { flush: true })
}

/** @param inRecord - the signature that a script's first trainer has added to the job's record, in place of the file */
export async function readSignature(folder: string, inRecord?: string): Promise<Signature> {
  if (inRecord !== undefined) return JSON.parse(inRecord)
  const path = join(folder, SIGNATURE_FILE)
  const signature = JSON.parse(await readFile(path, 'utf8'))
  checkFormatVersion(path, signature.version, SIGNATURE_VERSION)
  return signature
}

/** Returns the description of the `Dataset` in the model's file. */
export async function readOwnDataInfo(folder: string, inRecord?: string): Promise<OwnDataInfo> {
  const { data } = await readSignature(folder, inRecord)
  invariant(data !== undefined, "a job without --data has described its file's datasets")
  return data
}

/** @throws MalformedError if this node's model or data differs from that of the submitting node */
export function checkSignature(file: string, wanted: Signature, found: Signature): void {
  const differences = {
    'parameters, buffers or optimizer state': found.layout !== wanted.layout,
    'values for its frozen parameters': Math.abs(found.frozenSum - wanted.frozenSum) > FROZEN_TOLERANCE * wanted.frozenSum,
    samples: found.data?.digest !== wanted.data?.digest
  }
  const [what] = Object.entries(differences).find(([, differs]) => differs) ?? []
  if (what === undefined) return
  // Whether a buffer is shared depends on its values.
  const hint = found.layout === wanted.layout ? '' : ', and give values to buffers that come from torch.empty'
  throw new MalformedError(
    `${file} gives other ${what} on this node than on the node that checked the job; install the same packages and files on both${hint}`
  )
}
