// Runs the Spark application on YARN and HDFS with Kerberos. No node has a ticket or a keytab, so all of them depend on delegation tokens.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { findSparkPython } from '../interop/support/programs.ts'
import { findHadoop, startHdfs } from './cluster.ts'
import { guideCommand, Yarn } from './yarn.ts'

const python = findSparkPython()

t.setTimeout(1_800_000)
t.test('the nodes read and write HDFS with the tokens of Spark and YARN', { skip: findHadoop().skip || python.skip }, async t => {
  const hdfs = await startHdfs(t, { kerberos: true })
  const yarn = await Yarn.start(t, hdfs, python.path, [''])
  const rows = Array.from({ length: 200 }, (_, i) => `${Math.sin(i)},${Math.cos(i)},${Math.sin(i) > 0 ? 'up' : 'down'}\n`)
  writeFileSync(join(yarn.home, 'rows.csv'), `x,y,label\n${rows.join('')}`)
  await hdfs.dfs('-put', join(yarn.home, 'rows.csv'), '/user/ada')
  await yarn.run(t, guideCommand('mesh pack'))
  const trainIn = async (mode: string) => {
    const command = [
      `spark-submit --master yarn --deploy-mode ${mode} --num-executors 1 --principal ada@EXAMPLE.COM --keytab ${hdfs.folder}/ada.keytab`,
      '--conf spark.executor.memoryOverhead=2g --conf spark.driver.memoryOverhead=2g --conf spark.yarn.maxAppAttempts=1',
      '--archives gradmesh.tar.gz gradmesh_spark.py',
      `train --model 'mlp?hidden=8' --data hdfs:///user/ada/rows.csv --test-fraction 0.2 --epochs 1 --out hdfs:///user/ada/${mode}`
    ]
    await yarn.run(t, command.join(' '))
    t.match(await hdfs.dfs('-ls', `/user/ada/${mode}/model.onnx`), ' ada ', `in ${mode} mode, the model belongs to the submitter`)
  }
  await Promise.all(['client', 'cluster'].map(trainIn))
})
