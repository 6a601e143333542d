collaborators: [one, two]
