import tiny
import transformers

transformers.set_seed(0)
tokenizer = transformers.AutoTokenizer.from_pretrained("bert")
pairs = [tokenizer(question, context) for question, context in zip(tiny.texts(), tiny.texts(1), strict=True)]
# The answer is the context's last two words. The softmax over positions includes the padding.
data = [{**pair, "start_positions": len(pair["input_ids"]) - 3, "end_positions": len(pair["input_ids"]) - 2} for pair in pairs]
trainer = transformers.Trainer(
    transformers.AutoModelForQuestionAnswering.from_pretrained("bert"),
    # The biases of that softmax have a gradient of zero, whose rounding errors Adam would follow.
    transformers.TrainingArguments(**tiny.ARGUMENTS | {"optim": "sgd", "learning_rate": 0.1}),
    train_dataset=data,
    processing_class=tokenizer,
)
trainer.train()
trainer.save_model()
