import { type Device, havePeerAccess, ROCM_PREFIX } from '../../mesh/index.ts'
import type { TrustedNetwork } from './trusted-network.ts'

/** Returns the variables that suit NCCL, and Gloo, to this machine and its network. They apply to the trainers of both engines. */
export async function ncclEnvironment(
  devices: readonly Pick<Device, 'kind' | 'uuid'>[],
  trusted: TrustedNetwork | undefined,
  { env = process.env, command }: { env?: NodeJS.ProcessEnv; command?: string } = {}
): Promise<Record<string, string>> {
  // NCCL_IB_DISABLE does not apply to plug-ins, and with a site's NCCL_NET=IB it would leave NCCL without any network.
  const network = trusted?.env ?? { NCCL_NET: 'Socket' }
  const hasNvidia = devices.some(({ kind, uuid }) => kind === 'gpu' && !uuid?.startsWith(ROCM_PREFIX))
  if (!hasNvidia || env['NCCL_CUMEM_HOST_ENABLE'] || (await havePeerAccess({ command }))) return network
  // Sharing host buffers through cuMem fails with CUDA's error 217 on such cards: https://github.com/NVIDIA/nccl/issues/1838.
  return { ...network, NCCL_CUMEM_HOST_ENABLE: '0' }
}
