"""What training changes in a model besides its trained parameters, and its frozen tensors."""
