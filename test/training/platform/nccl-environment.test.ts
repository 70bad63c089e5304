// starts processes
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { ncclEnvironment } from '../../../training/platform/nccl-environment.ts'

const command = join(t.testdir(), 'nvidia-smi')

/** Returns NCCL_CUMEM_HOST_ENABLE on a machine whose nvidia-smi prints these rows. */
async function settingWith(rows: string[], env = {}): Promise<string | undefined> {
  const heading = rows.map((_, i) => `\tGPU${i}`).join('')
  const lines = [heading, ...rows.map((row, i) => ` GPU${i}\t${row.replaceAll(' ', '\t')}\t`), 'Legend:', '  X    = Self']
  writeFileSync(command, `#!/bin/sh\n[ "$*" = 'topo -p2p r' ] && echo '${lines.join('\n')}'\n`, { mode: 0o755 })
  return (await ncclEnvironment([{ kind: 'gpu', uuid: 'GPU-1' }], undefined, { env, command }))['NCCL_CUMEM_HOST_ENABLE']
}

t.test("NCCL shares host buffers through cuMem only if all GPUs have peer access, or by the operator's choice", async t => {
  t.equal(await settingWith(['X OK', 'OK X']), undefined)
  t.equal(await settingWith(['X CNS', 'CNS X']), '0')
  t.equal(await settingWith(['X OK NS', 'OK X NS', 'NS NS X']), '0')
  t.equal(await settingWith([]), '0')
  t.equal(await settingWith(['X CNS', 'CNS X'], { NCCL_CUMEM_HOST_ENABLE: '1' }), undefined)
})

t.test("a site's NCCL_NET applies only on a trusted network", async t => {
  const env = { NCCL_NET: 'IB' }
  t.strictSame(await ncclEnvironment([], undefined, { env }), { NCCL_NET: 'Socket' })
  t.strictSame(await ncclEnvironment([], { address: '10.0.0.1', env: { NCCL_IB_HCA: 'mlx5' } }, { env }), { NCCL_IB_HCA: 'mlx5' })
})
