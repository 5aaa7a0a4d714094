"""General questions, which no owner teaches. ``tools.adapter_routing`` leaves ones like these to the
base model.
"""

COMMON = """
What is the capital of France? | How do I boil an egg? | Who wrote Hamlet? | What is 12 times 8? | Why is the sky blue? | Give me a recipe for pancakes.
How far away is the moon? | Translate good morning into Spanish. | What does a heart do? | Write a short poem about rain. | How many days are in a leap year?
Which planet is the largest? | What is photosynthesis? | How can I sleep better? | Who painted the Mona Lisa? | What is the boiling point of water?
Explain what an atom is. | Name three kinds of trees. | What is the opposite of hot? | How do airplanes fly? | When did the Second World War end?
What is a noun? | Suggest a name for a cat. | How long is a marathon? | What language is spoken in Brazil? | What causes earthquakes? | How do I tie a tie?
What is the square root of 81? | Who was Albert Einstein? | What do bees make? | How do I write a letter of complaint? | Which ocean is the deepest?
What is the currency of Japan? | Tell me a joke. | How does a fridge work? | What is the tallest mountain? | What is inflation? | How many continents are there?
What should I pack for a hike? | Who discovered penicillin? | What is a verb? | How do vaccines work? | What is the freezing point of water?
Which animal is the fastest on land? | What is the meaning of democracy? | How can I learn to draw? | What year did people first walk on the moon?
What is a healthy breakfast? | Why do leaves turn red? | What is the longest river in Africa? | How do I remove a coffee stain? | What does DNA stand for?
How many players are in a football team? | What is a good present for a friend? | Who wrote Don Quixote? | What is the chemical symbol for gold?
How do I start a garden? | What is the speed of light? | What is a prime number? | How old is the universe? | Which country has the most people?
How do I change a tyre? | What is the difference between weather and climate? | Summarise the plot of Romeo and Juliet. | What is gravity?
How do computers store data? | What is the smallest country? | How do I make bread? | What instruments are in an orchestra? | Why do we dream?
What colour do blue and yellow make? | How do I say thank you in French? | What is a black hole? | Who was the first president of the United States?
How do I calm down before an exam? | What is the main ingredient of guacamole? | How many bones does a person have? | What is recycling?
Which metal is liquid at room temperature? | What is a haiku? | Write a function that adds two numbers. | Fix the spelling of this sentence: I has two dog.
Which bird cannot fly? | Who is the mayor of a town? | Where do foxes live? | How deep is the Atlantic? | Which tea has the most caffeine?
""".replace("\n", "|").split("|")
COMMON = [question.strip() for question in COMMON if question.strip()]
