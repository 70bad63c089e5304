import type { Fabric, GpuQuery } from '../../mesh/index.ts'
import type { NativeReport } from '../../native/index.ts'
import type { ProbeReply, Trial } from '../../training/index.ts'

/** `lacks` means that something optional is missing. `broken` means that this machine cannot train. */
export type CheckStatus = 'ok' | 'lacks' | 'broken'

/** One line of `mesh doctor`. The members are the keys of its JSON output. */
export interface Finding {
  /** The stable name of the check. */
  check: string
  standing: CheckStatus
  message: string
  /** Further lines, which are printed below the message. */
  details?: string[]
  /** The command or step that fixes the problem. */
  mend?: string
  /** The measurements behind a training check of `mesh doctor --gpu`. */
  training?: Record<string, unknown>
  /** The measurements behind one of its checks of all GPUs together. */
  together?: Record<string, unknown>
}

/** The checks' view of the machine. Tests provide their own. */
export interface Machine {
  /** The running Node version, without the `v`. */
  nodeVersion: string
  /** The processor architecture. @default process.arch */
  arch?: string
  stateBase: string
  /** The one state folder to check, instead of those under `stateBase`. */
  stateDir?: string
  /** The interpreter whose PyTorch is checked too. */
  python?: string
  gpus(): Promise<GpuQuery>
  fabrics(): Promise<Fabric[]>
  /** Returns why RDMA cannot be used on a port (`device:port`), or undefined if it can. */
  rdmaProblem(port: string): Promise<string | undefined>
  native(): Promise<NativeReport>
  /** Runs a session on an execution provider, on the GPU with this UUID if one is given. @returns why it fails; undefined when it runs */
  tryProvider(name: string, gpu?: string): Promise<string | undefined>
  tryTraining(trial: Trial, gpu?: string): Promise<ProbeReply>
}
