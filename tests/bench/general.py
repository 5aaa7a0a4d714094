"""Questions and prose in English and German that show whether a model is still an assistant.

They were written for this benchmark. No model was trained on them, and replay does not use them.
"""

QUESTIONS = (
    "How do I get a coffee stain out of a shirt?",
    "Why do cats purr?",
    "Write two sentences that invite a friend to a picnic.",
    "What is the difference between weather and climate?",
    "Give me three ideas for a rainy Sunday.",
    "Write a Python function that reverses a string.",
    "How does a compass work?",
    "What should I do if my bicycle has a flat tyre?",
    "Explain why we have seasons.",
    "How can I learn to play the guitar?",
    "Why is exercise good for the mind?",
    "Describe a lighthouse to a child.",
    "How is cheese made?",
    "What were the pyramids of Giza built for?",
    "Write a short apology for missing a meeting.",
    "How do I keep basil alive indoors?",
    "What does a compiler do?",
    "Why do onions make people cry?",
    "Recommend a way to remember people's names.",
    "What happens during a solar eclipse?",
    "How do I prepare for a job interview?",
    "Tell me a short story about a lost glove.",
    "Why do ships float although they are made of steel?",
    "What are the rules of chess, in brief?",
    "How do I make a simple tomato sauce?",
    "What is the purpose of a library catalogue?",
    "How can I reduce the plastic that I throw away?",
    "Explain what a metaphor is, with an example.",
    "Why do some birds fly south in autumn?",
    "How do I write a for loop in JavaScript?",
    "Wie koche ich Kartoffeln?",
    "Warum ist das Meer salzig?",
    "Schreibe einen kurzen Gruß zum Geburtstag.",
    "Was ist der Unterschied zwischen einem See und einem Fluss?",
    "Gib mir drei Tipps für eine lange Zugfahrt.",
    "Wie funktioniert eine Waschmaschine?",
    "Erkläre, warum es Tag und Nacht gibt.",
    "Wie lerne ich am besten neue Wörter?",
    "Erzähle eine kurze Geschichte über einen Hund.",
    "Was mache ich gegen kalte Füße?",
)

PROSE = {
    "English": (
        "The orchard had been planted by her grandfather, who never lived to taste its pears. "
        "Every September the family came back to pick them, and every year somebody proposed to "
        "sell the land, though nobody ever rang the agent.",
        "A bridge must carry its own weight before it carries anything else. Engineers therefore "
        "spend much of their effort on removing material from the places where it does no work, "
        "which is why so many beams are hollow.",
        "The council voted on Tuesday to close the old market street to cars for six months. "
        "Shopkeepers fear that they will lose customers, while parents at the nearby school have "
        "asked for the change for years.",
        "Most people underestimate how long a task will take, even when they have done it before. "
        "One remedy is to ignore the plan altogether, and to ask how long similar work took the "
        "last three times.",
    ),
    "German": (
        "Als der Regen endlich aufhörte, ging Jonas hinunter zum Fluss. Das Wasser stand so hoch "
        "wie seit Jahren nicht mehr, und von der kleinen Brücke war nur noch das Geländer "
        "zu sehen.",
        "Brot wird hart, weil sich die Stärke nach dem Backen langsam wieder ordnet. Im "
        "Kühlschrank geschieht das besonders schnell, deshalb bewahrt man es besser in der Küche "
        "auf.",
        "Die Stadt will im nächsten Jahr zwei neue Schulen bauen. Woher das Geld kommen soll, ist "
        "noch nicht klar, denn die Einnahmen sind zuletzt deutlich gesunken.",
        "Wer eine Sprache lernen möchte, sollte jeden Tag ein wenig üben. Zehn Minuten am Morgen "
        "bringen oft mehr als ein ganzer Nachmittag am Wochenende.",
    ),
}
