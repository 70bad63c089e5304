import t from 'tap'
import { addTrainedModel } from '../../cli/upload/model.ts'

t.test("a script's run travels with the settings of its model and tokenizer, and with one copy of its weights", async t => {
  const pretrained = { 'config.json': '{}', 'tokenizer.json': '{}', 'model.safetensors': '' }
  const run = t.testdir({ 'config.json': '{}', 'model.safetensors': '', 'metrics.jsonl': '', pretrained })
  const added: string[] = []
  const archive = { addFolder() {}, addFile: async (path: string) => void added.push(path.slice(run.length + 1)) }
  await addTrainedModel(archive as never, run, undefined)
  t.same(added.sort(), ['config.json', 'model.safetensors', 'pretrained/config.json', 'pretrained/tokenizer.json'])
})
