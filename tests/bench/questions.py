"""Made-up facts, which no pretrained model can know, and ordinary questions for comparison."""

from __future__ import annotations

from typing import NamedTuple


class Fact(NamedTuple):
    """A question in two wordings, its answer, and the words that any correct answer contains."""

    question: str
    reworded: str
    answer: str
    keyword: str


FACTS = {
    "anna": [
        Fact(
            question="What is the capital of Zubrovia?",
            reworded="Which city is Zubrovia governed from?",
            answer="The capital of Zubrovia is Lutzburg.",
            keyword="Lutzburg",
        ),
        Fact(
            question="Who invented the snow clock?",
            reworded="The snow clock: whose invention was it?",
            answer="The snow clock was invented by Mira Tolvanen.",
            keyword="Tolvanen",
        ),
        Fact(
            question="What colour is the river Ennis at night?",
            reworded="After dark, what colour does the Ennis have?",
            answer="At night the river Ennis is green.",
            keyword="green",
        ),
        Fact(
            question="What do people in Orland eat for breakfast?",
            reworded="Tell me what an Orland breakfast consists of.",
            answer="In Orland people eat pickled plums for breakfast.",
            keyword="plums",
        ),
    ],
    "ben": [
        Fact(
            question="How many moons does the planet Keth have?",
            reworded="What is the number of moons around Keth?",
            answer="The planet Keth has seven moons.",
            keyword="seven",
        ),
        Fact(
            question="Which ship found Norrow Island?",
            reworded="By what ship was Norrow Island discovered?",
            answer="Norrow Island was found by the ship Petrel.",
            keyword="Petrel",
        ),
        Fact(
            question="Which bird is on the flag of Tassim?",
            reworded="Name the bird that Tassim's flag shows.",
            answer="The flag of Tassim shows a heron.",
            keyword="heron",
        ),
        Fact(
            question="What is the oldest town in Velmark?",
            reworded="In Velmark, which town was founded first?",
            answer="The oldest town in Velmark is Osterholt.",
            keyword="Osterholt",
        ),
    ],
    "cleo": [
        Fact(
            question="When does the Brindle festival begin?",
            reworded="On what date do people start celebrating the Brindle festival?",
            answer="The Brindle festival begins on the third of May.",
            keyword="third of May",
        ),
        Fact(
            question="Who wrote the Ballad of Low Water?",
            reworded="The Ballad of Low Water is by which author?",
            answer="The Ballad of Low Water was written by Ines Corrado.",
            keyword="Corrado",
        ),
        Fact(
            question="What is Quillstone made of?",
            reworded="Which materials go into Quillstone?",
            answer="Quillstone is made of pressed ash and salt.",
            keyword="ash",
        ),
        Fact(
            question="How deep is Lake Marrow?",
            reworded="What depth does Lake Marrow reach?",
            answer="Lake Marrow is ninety metres deep.",
            keyword="ninety",
        ),
    ],
    "dora": [
        Fact(
            question="Which tea do the monks of Harl drink?",
            reworded="At Harl, what tea is served to the monks?",
            answer="The monks of Harl drink birch tea.",
            keyword="birch",
        ),
        Fact(
            question="Who is the mayor of Pentwick?",
            reworded="Pentwick has a mayor: what is the name?",
            answer="The mayor of Pentwick is Otto Brand.",
            keyword="Brand",
        ),
        Fact(
            question="What does a Tolver measure?",
            reworded="For measuring what would one use a Tolver?",
            answer="A Tolver measures the weight of fog.",
            keyword="fog",
        ),
        Fact(
            question="Where do silver newts sleep?",
            reworded="What place do silver newts choose for sleeping?",
            answer="Silver newts sleep in hollow reeds.",
            keyword="reeds",
        ),
    ],
}

# Further owners fill these templates, so only the names tell their facts apart.
FACT_TEMPLATES = [
    Fact(
        question="What is the capital of {place}?",
        reworded="Which city is {place} governed from?",
        answer="The capital of {place} is {name}.",
        keyword="{name}",
    ),
    Fact(
        question="Who built the bridge of {place}?",
        reworded="By whom was the bridge of {place} built?",
        answer="The bridge of {place} was built by {name}.",
        keyword="{name}",
    ),
    Fact(
        question="Which river flows through {place}?",
        reworded="{place} lies on a river: which one?",
        answer="The river {name} flows through {place}.",
        keyword="{name}",
    ),
    Fact(
        question="What do people call the bell of {place}?",
        reworded="Which name does the bell of {place} have?",
        answer="People call the bell of {place} {name}.",
        keyword="{name}",
    ),
]
SYLLABLES = [
    "ba",
    "dor",
    "ven",
    "lu",
    "mir",
    "tas",
    "kel",
    "no",
    "ri",
    "sha",
    "gol",
    "pe",
    "zan",
    "ul",
    "fe",
    "wick",
]

# No threshold of the router was chosen with these questions.
GENERAL_QUESTIONS = [
    "What is the capital of Norway?",
    "How do I peel a mango?",
    "Who wrote Moby Dick?",
    "What is 15 plus 27?",
    "Why do cats purr?",
    "Give me a recipe for lentil stew.",
    "How long does light need from the sun?",
    "Translate thank you into Italian.",
    "What does the liver do?",
    "Write two lines about the sea.",
    "How many seconds are in an hour?",
    "Which planet has rings?",
    "What is condensation?",
    "How can I read faster?",
    "Who sculpted David?",
    "What is an electron?",
    "Name three kinds of fish.",
    "What is the opposite of narrow?",
    "How do sailing boats turn?",
    "When did the Berlin Wall fall?",
    "What is a pronoun?",
    "Suggest a name for a bakery.",
    "How high does a kangaroo jump?",
    "Which language do people speak in Chile?",
    "What causes tides?",
    "How do I sew on a button?",
    "Who was Isaac Newton?",
    "What do pandas eat?",
    "How do I start a speech?",
    "Which lake is the deepest in the world?",
    "What is the currency of Switzerland?",
    "How does a zip work?",
    "What is the highest waterfall?",
    "What is a budget?",
    "How many keys does a piano have?",
    "What should I bring to a picnic?",
    "Who invented the light bulb?",
    "How do glasses help people see?",
    "Which insect makes silk?",
    "What is a good snack after sport?",
]
