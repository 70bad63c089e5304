/** Reads from the name of a score whether a higher value is better. */

const LOWER = /^(\w*loss(es)?|err(ors?)?|perplexity|ppl|r?mse|mae|mape|nll|wer|cer|bp[bc]|fid|regret)$/
const HIGHER = new RegExp(
  '^(acc(urac(y|ies))?\\d*|top\\d+|f1|auc|auroc|precision|recall|rewards?|returns?|bleu\\d*|rouge\\w*|m?iou|map\\d*|dice|r2|psnr|ssim|' +
    'correlation|pearsonr?|spearmanr?|mcc|ndcg|mrr)$'
)
const NEGATED = /^(neg|negative|minus)$/

/** The last known word decides, as in `top1_error` and `rewardLoss`. */
export function directionOfName(name: string): boolean | undefined {
  const words = name
    .replace(/([a-z]{2})([A-Z][a-zA-Z])/g, '$1 $2')
    .toLowerCase()
    .split(/[^a-z\d]+/)
  const word = words.findLast(word => LOWER.test(word) || HIGHER.test(word))
  return word === undefined || words.some(word => NEGATED.test(word)) ? undefined : HIGHER.test(word)
}
