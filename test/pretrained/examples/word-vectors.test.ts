// Trains Word2Vec and Doc2Vec on WordNet with the guide's commands, and compares them with gensim's own training.
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { findPython } from '../../interop/support/programs.ts'
import { Guide, timeout } from './guide.ts'

const { path: python, skip } = findPython('torch', 'gensim')
t.setTimeout(timeout)

t.test("word and document vectors from two trainers are as good as gensim's", { skip, timeout }, async t => {
  const guide = new Guide(t, python)
  guide.follow('Word2Vec and Doc2Vec')

  const words = guide.score('score_vectors.py', 'words')
  t.comment(JSON.stringify(words))
  t.ok(words.sameWords, 'both have the same vocabulary')
  // Without any relation, a correlation over n pairs has a standard deviation of 1 / sqrt(n), which is 0.05 and 0.03 here.
  for (const [set, floor] of Object.entries({ 'wordsim353.tsv': 0.45, 'simlex999.txt': 0.2 })) {
    t.ok(words.gensim[set] > floor, `gensim learns something about ${set}`)
    t.ok(Math.abs(words.mesh[set] - words.gensim[set]) < 0.05, `the score on ${set} is within 0.05 of gensim's`)
  }

  const documents = guide.score('score_vectors.py', 'documents')
  t.comment(JSON.stringify(documents))
  t.equal(documents.missing, documents.withoutWords, 'only lines without known words have no vector')
  t.ok(documents.gensim > 3 * documents.commonestTopic, "gensim's document vectors show the topic")
  t.ok(Math.abs(documents.mesh - documents.gensim) < 0.05, "the accuracy is within 0.05 of gensim's")
})

t.test('a corpus that cannot be used is refused', { skip, timeout }, async t => {
  const guide = new Guide(t, python)
  writeFileSync(join(guide.folder, 'latin1.txt'), 'café', 'latin1')
  writeFileSync(join(guide.folder, 'short.txt'), 'too few words\n')
  guide.refuses(t, 'word2vec.py', 'latin1.txt', /^error: word2vec\.py: cannot read latin1\.txt as UTF-8 text/)
  guide.refuses(t, 'word2vec.py', 'short.txt', /fewer than two words occur 5 times in short\.txt/)
})
